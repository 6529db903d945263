"""These tests run nodes in their own process."""

from tests.node.autouse import *  # noqa: F403 - pytest finds fixtures by their names
