"""The commands that `bitnexus --help` lists under "Plain records"."""
