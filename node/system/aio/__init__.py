"""Helpers for code that runs on an asyncio event loop."""
