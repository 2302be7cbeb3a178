"""Access to an S3 bucket, for backups and the archive. Only `objects` needs the extra `s3`."""
