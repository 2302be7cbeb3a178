"""Backups in an S3 bucket. They need the extra `s3`."""
