"""Carries out the decisions of `policy` over HTTP, with asyncio or in the calling thread."""
