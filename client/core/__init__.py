"""The client's logic, without IO."""
