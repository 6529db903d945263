"""The work on a running node's files: saving, reading, auditing and repairing them."""
