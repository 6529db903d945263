"""Checks a recorded history against the rules, and returns a verdict."""
