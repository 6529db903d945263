"""The types, validation and wire formats that a node and its clients share."""
