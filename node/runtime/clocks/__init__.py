"""The clock from which a node takes the time of its blocks."""
