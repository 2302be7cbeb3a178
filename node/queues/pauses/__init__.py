"""Pauses that workers ask for: of one key, or of the whole queue, until a time."""
