"""Operations on a chain that need no running node: audit, backup, export and recovery."""
