"""Decisions about mirrored topics, and the entries of their logs. `tools/mirror/` reads the source."""
