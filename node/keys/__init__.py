"""A node's identity key, its clients' tokens, and the permissions of their files."""
