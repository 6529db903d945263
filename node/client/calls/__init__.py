"""Builds the requests of the client's methods, and decodes their results."""
