"""The archive's commands, which copy, trim, expire and restore. See docs/contributors/archiver.md."""
