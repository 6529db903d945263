"""Verifiers that trust the cluster that a proof names, for tests of a proof's other contents."""

import re
from functools import partial
from pathlib import Path

import bitnexus

_NAMED = re.compile(rb'"cluster_id":\s*"([0-9a-f]{64})"')


def cluster_of(proof):
    """Return the cluster id in a proof's text, or a placeholder if the text has none."""
    raw = proof.encode(errors="surrogatepass") if isinstance(proof, str) else proof
    found = _NAMED.search(raw.replace(b"\0", b""))
    return found[1].decode() if found else "00" * 32


def trusting(file):
    """Return the option with which a command trusts the cluster of a proof file."""
    return f"--cluster-id={cluster_of(Path(file).read_bytes())}"


def _verify(function, proof, **options):
    if not {"cluster_id", "policy"} & options.keys():
        options["cluster_id"] = cluster_of(proof)
    return function(proof, **options)


verify_decision = partial(_verify, bitnexus.verify_decision)
verify_proof = partial(_verify, bitnexus.verify_proof)
verify_statement = partial(_verify, bitnexus.verify_statement)
