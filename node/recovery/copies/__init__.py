"""The copies of a chain outside its cluster, which are the backup repository and PostgreSQL."""
