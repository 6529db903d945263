"""Locates the pages of the manual that messages cite as `docs/...`."""

from __future__ import annotations

from pathlib import Path


def manual_directory() -> Path | None:
    """Return `docs` in the checkout or below the installation's prefix, if it exists."""
    parents = Path(__file__).resolve().parents
    places = [parents[2] / "docs", *(one / "share/doc/bitnexus/docs" for one in parents)]
    return next((place for place in places if (place / "README.md").is_file()), None)
