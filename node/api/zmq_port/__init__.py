"""The client port: a ZeroMQ interface for clients that record at high rates."""
