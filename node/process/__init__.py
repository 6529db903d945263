"""Runs a node as a process, and defines the exit codes that it shares with the commands."""
