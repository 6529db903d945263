"""Connections between members: name resolution, sockets and authentication."""
