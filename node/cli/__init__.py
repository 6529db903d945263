"""The `bitnexus` commands. A command fails by raising `CommandError` with an exit code."""
