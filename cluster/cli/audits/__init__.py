"""The commands that `bitnexus --help` lists under "Proofs and audits"."""
