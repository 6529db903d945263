"""The I/O-free state machine of one member: queuing, forwarding, reads, catch-up and repair."""
