"""Limits that share connections, memory and event-loop time fairly among clients."""
