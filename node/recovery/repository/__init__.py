"""Backup repositories: incremental, append-only copies of the chain in a directory or on S3."""
