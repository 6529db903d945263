"""Background checks of a running node, which raise its alarms."""
