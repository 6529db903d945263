"""Released chains are replayed by the rules of their format, so those rules must never change."""

import pytest

from tests.consensus.accounts.format_2_history import digest_of
from tests.consensus.accounts.memory_books import MemoryBooks

DIGESTS_OF_0_3 = [
    "feb5aaebb16398c2715748226ab43c9e6a08528d317618660488038203e84310",
    "53eb6c3cda31d5ff2cda2a438e2640a961f85e869e55581f074a0fcbebb9af32",
    "cf5cef468c6da4468a3120548042e2de7266ae6acd632e06954715250f25e61c",
    "09500e6103c6c4aad72ab01c7dd63649e39fe00285599240c863cab5fba1290f",
    "c254acb0add1a2d3de2bcb5793ded2c7dac3faba36a9356547401bb0ae282bc9",
    "18034f39dfccf82f72d2f8a676787993847c1480e4beb11327a5be0faf7faa7e",
]
"""The results of `digest_of` for the first seeds, in a checkout of version 0.3.0."""


@pytest.mark.parametrize("seed", range(len(DIGESTS_OF_0_3)))
def test_format_2_records_the_same_bytes_as_version_0_3(seed):
    assert digest_of(MemoryBooks(chain_format=2), seed) == DIGESTS_OF_0_3[seed]
