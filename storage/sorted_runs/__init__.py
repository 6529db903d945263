"""Sorted runs: log-structured lookup tables that stay fast as the chain grows."""
