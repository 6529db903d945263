"""Reads bank statements in the formats CAMT.053, MT940 and OFX.

`camt`, `swift` and `ofx` each convert one format to the types of `model`. `table` presents the
result as a table, so that it has the same ids, preview and balance check as any other import.
"""
