"""Opens a node's chain at startup, repairs it, and keeps its backups in a repository."""
