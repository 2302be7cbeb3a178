"""Follows another cluster: its records at the same offsets, and its groups' commits. See docs/recovery/mirror.md."""
