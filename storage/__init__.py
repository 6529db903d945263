"""Durable state of one node: the chain and its index on disk, and checkpoints in PostgreSQL."""

import os

# OpenBLAS would start one thread per CPU, and this package uses no linear algebra.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

if "." not in __name__:  # a source checkout imported this package by its 0.1 name
    from bitnexus.old_names import adopt

    adopt(__name__)
