"""How users write values, and how the command line and the console show them. Nothing here does IO."""
