"""Runs a local cluster: its data directory, node processes and embedded PostgreSQL."""
