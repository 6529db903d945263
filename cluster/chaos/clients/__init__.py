"""Draws requests, sends each of them once, and records the responses."""
