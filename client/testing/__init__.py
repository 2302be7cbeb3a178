"""Local clusters for tests."""
