"""Requests, responses and problem details, with their headers and query parameters."""
