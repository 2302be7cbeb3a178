"""Creates, verifies and restores backups, for `quorumlog backup`. See docs/recovery/backup.md."""
