"""Benchmarks this ledger against other stores (peers) in one run on one machine."""
