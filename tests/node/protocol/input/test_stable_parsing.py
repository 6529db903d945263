"""Ids and times mean the same in every release, although Python's parsers change."""

import sys

import pytest

from bitnexus.node.protocol.input.identifiers import id_to_uuid
from bitnexus.node.protocol.input.times import parse_moment


def test_text_id_with_a_digit_of_unicode_15_keeps_its_uuid():
    """Version 0.12.0 on Python 3.11 has computed the expected value."""
    expected = "9618f6db-41b5-8cf2-8f72-ab7ab0d56fc6"
    assert expected == str(id_to_uuid("0" * 31 + "\N{KAWI DIGIT ONE}"))


def test_only_the_digits_of_unicode_14_spell_a_uuid():
    digits = filter(str.isdecimal, map(chr, range(sys.maxunicode + 1)))
    assert 660 == sum(id_to_uuid("0" * 31 + digit).int == int(digit) for digit in digits)


def test_hour_24_is_rejected():
    with pytest.raises(ValueError, match="RFC 3339"):
        parse_moment("2026-12-31T24:00:00Z")
