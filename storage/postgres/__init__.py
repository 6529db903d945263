"""The PostgreSQL copy of the chain."""
