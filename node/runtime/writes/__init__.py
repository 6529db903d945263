"""The checks and the bookkeeping of a write between its request and its result."""
