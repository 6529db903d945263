"""The commands that `bitnexus --help` lists under "Testing"."""
