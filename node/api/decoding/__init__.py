"""Decodes request bodies into canonical transactions and operations."""
