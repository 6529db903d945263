"""The load of a run: the built-in workloads, and the clients of an application under test."""
