"""The forms of input and output that the command line and the web console share. Nothing here does IO."""
