"""The side of backup and restore that runs in a node, without IO. The command is in `tools/backup`."""
