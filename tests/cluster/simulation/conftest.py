"""Saves a tenth of the simulations' time."""

from functools import lru_cache

import nacl.bindings
import pytest


@pytest.fixture(autouse=True)
def verify_each_signature_once(monkeypatch):
    """Every simulated member verifies the same bytes. An invalid signature is never cached."""
    verify = lru_cache(4096)(nacl.bindings.crypto_sign_open)
    monkeypatch.setattr(nacl.bindings, "crypto_sign_open", verify)
