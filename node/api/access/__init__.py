"""Determines which tokens are valid, and enforces their rights and scopes."""
