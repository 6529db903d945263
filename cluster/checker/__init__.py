"""The linearizability checker for client histories."""
