"""`archive run`: copies partitions to files, trims the cluster and expires files. See docs/design/archive.md."""
