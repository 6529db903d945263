"""The commands that `bitnexus --help` lists under "Start"."""
