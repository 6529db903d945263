"""The runtime of a node: its event loop, threads, monitors, status and public methods."""
