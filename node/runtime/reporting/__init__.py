"""The status, metrics and logs of a node."""
