"""The decisions of the client, without I/O."""
