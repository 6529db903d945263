"""These tests run nodes in their own process, with the fixtures of `tests/node`."""

from tests.node.conftest import *  # noqa: F403 - pytest finds fixtures by their names
