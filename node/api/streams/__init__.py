"""The event streams, with their filters and start positions."""
