"""Runs the payment examples in virtual time, interrupts them, and reads their declines."""

from itertools import count

import pytest

from bitnexus import DeclinedError
from tests.support.manual import text_of


class Intercepted:
    """A ledger that runs an action before the call with a given number."""

    def __init__(self, ledger):
        self._ledger, self.plan = ledger, (count(), None, None, None)

    def __getattr__(self, name):
        numbers, position, action, calls = self.plan
        if (calls is None or name in calls) and next(numbers) == position:
            action()
        return getattr(self._ledger, name)


def read_page(name):
    """Return a page whose code advances the ledger's clock instead of sleeping."""
    return text_of(name).replace("time.sleep(", "ledger.advance(seconds=")


def reason_of(write, *arguments, **options):
    with pytest.raises(DeclinedError) as caught:
        write(*arguments, **options)
    return caught.value.reason
