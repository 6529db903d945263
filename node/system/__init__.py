"""Helpers for asyncio, files, memory, logging and resource limits, without ledger concepts."""
