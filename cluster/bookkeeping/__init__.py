"""Imports files, reconciles bank statements and writes reports, as a client of a cluster."""
