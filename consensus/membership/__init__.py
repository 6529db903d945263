"""Cluster membership: the members, membership changes and their history."""
