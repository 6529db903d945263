"""Benchmarks of a local cluster and of the machine's limits, with result files and reports."""
