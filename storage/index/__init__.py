"""The index: lookup tables derived from committed blocks."""
