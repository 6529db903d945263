"""The jobs that copy a node's chain: to PostgreSQL, to a backup repository, and to a new member."""
