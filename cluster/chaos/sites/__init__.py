"""The cluster under test: its processes, and the proxies and disks that faults control."""
