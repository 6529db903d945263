"""Signed heads, inclusion proofs and consistency proofs, for clients that trust no node."""
