"""Generates the node directories of a secured cluster and renews their certificates."""
