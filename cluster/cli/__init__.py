"""The `bitnexus` commands that work on whole clusters."""
