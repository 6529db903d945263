"""Sample data: `python -m tools.sample --count N --seed S [--output FILE]` writes JSON lines.

Each line is one transaction, `{"id", "user_id", "kind", "payload"}`: deposits, transfers and
withdrawals, and reversals that name what they take back. A few accounts do most of the business
(Zipf), memos come in many scripts, and payloads run from 50 bytes to 4 KB. Amounts follow
docs/money.md: they are text, money out is negative, and a reversal has the opposite sign.

The same seed gives the same bytes on every machine: only `Random.random` and `getrandbits` are
used, whose sequences Python promises to keep, and no float decides more than one integer. A longer
run begins with the shorter one's lines. Relies on the standard library alone.
"""

from __future__ import annotations

import argparse
import json
import sys
import uuid
from bisect import bisect_right
from decimal import Decimal
from itertools import accumulate
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any, Final, TypeVar

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

MIN_PAYLOAD_BYTES: Final = 50
MAX_PAYLOAD_BYTES: Final = 4_096
ACCOUNTS: Final = 2_000
FIRST_MOMENT_MS: Final = 1_767_225_600_000
"""2026-01-01T00:00:00Z, where every sample begins."""
BEYOND_FLOATS: Final = 2**53 + 1
"""The first whole number a float cannot hold: a reader that goes through floats is found out."""
KINDS: Final = ("deposit", "deposit", "transfer", "transfer", "transfer", "withdrawal", "reversal")
"""Drawn from evenly."""
NAMES: Final = ("кошелёк", "口座", "חשבון", "compte-d'épargne", "बचत-खाता", "💼", "Spar+Giro 100%")
MEMOS: Final = (
    "Rent",
    "Invoice 4711, second reminder",
    "Groceries & household",
    "Café au lait, déjà payé",
    "Cafe\u0301 au lait, de\u0301ja\u0300 paye\u0301",  # the same in combining characters
    "Grüße aus Köln – Straße 12",
    "Żółta łódź, część 3",
    "Λογαριασμός ρεύματος",
    "Коммунальные услуги за март",
    "تحويل شهري إلى العائلة",
    "תשלום עבור שיעורים",
    "मासिक किराया जमा",
    "ค่าเช่าประจำเดือน",
    "三月份房租",
    "家賃（三月分）です",
    "삼월 월세 입금",
    "🎂🎉 Happy birthday!",
    "👩‍👩‍👧‍👦 holiday fund 🏖️",  # one picture of seven code points
    "👍🏽 thanks! 🇨🇭➡️🇯🇵",
    "Z\u0351\u036f\u0310a\u0321\u0348l\u0334\u030dg\u0300o\u0489",  # marks upon marks
    'say "cheese" \\ or \\n',
    "two\nlines,\ta tab\r\nand an end",
    "e-mail: treasurer@example.org",
    "𝔘nicode 𝟛 beyond the basic plane",
    "\u200fمرحبا\u200e left and right",
)
GOODS: Final = ("paper, A4", "toner", "café crème", "Schrauben M6×40", "電池", "ручка", "चाय", "🥐")

Item = TypeVar("Item")
_SHARES: Final = list(accumulate(1_000_000_000 // rank for rank in range(1, ACCOUNTS + 1)))


class Draw:
    """Choices from one seeded source, made of whole numbers."""

    def __init__(self, seed: int) -> None:
        self._random = Random(seed)
        self.bits = self._random.getrandbits

    def below(self, limit: int) -> int:
        return int(self._random.random() * limit)

    def one(self, items: Sequence[Item]) -> Item:
        return items[self.below(len(items))]

    def account(self) -> str:
        """One by Zipf's law: the second is half as busy as the first, the third a third.

        One in eight has a name that a URL must escape.
        """
        number = bisect_right(_SHARES, self.below(_SHARES[-1]))
        name = "account" if (number + 3) % 8 else NAMES[number // 8 % len(NAMES)]
        return f"{name}-{number:04d}"

    def heavy_tailed(self, *, least: int, most: int) -> int:
        """A number mostly near `least`, now and then near `most`: twice as much, half as often."""
        scale = least
        while scale < most and self.below(2):
            scale *= 2
        return min(most, scale + self.below(scale))


def transactions(count: int, seed: int) -> Iterator[dict[str, Any]]:
    """That many transactions, each `{"id", "user_id", "kind", "payload"}`; see the file's top."""
    draw = Draw(seed)
    moment_ms = FIRST_MOMENT_MS
    last: dict[str, Any] = {"kind": "reversal"}
    for _ in range(count):
        moment_ms += 1 + draw.below(40)  # so the ids rise: UUIDv7, RFC 9562 section 5.7
        high = moment_ms << 16 | 7 << 12 | draw.bits(12)
        identifier = str(uuid.UUID(int=high << 64 | 2 << 62 | draw.bits(62)))
        user_id, kind, cents = (
            draw.account(),
            draw.one(KINDS),
            draw.heavy_tailed(least=1_000, most=50_000_000),
        )
        if not draw.below(500):
            cents += BEYOND_FLOATS
        if kind == "reversal" and last["kind"] == "reversal":
            kind = "deposit"
        sign = "" if kind == "deposit" else "-"
        payload = {"amount": f"{sign}{cents // 100}.{cents % 100:02}", "currency": "CHF"}
        if kind == "reversal":
            user_id = last["user_id"]
            opposite = Decimal(last["payload"]["amount"]).copy_negate()
            payload |= {"amount": str(opposite), "reverses": last["id"]}
        elif kind == "transfer":
            payload["to"] = draw.account()
        last = {
            "id": identifier,
            "user_id": user_id,
            "kind": kind,
            "payload": _filled(payload, draw),
        }
        yield last


def _filled(payload: dict[str, Any], draw: Draw) -> dict[str, Any]:
    """With a memo, mostly, and as many lines of a bill as fit a drawn size."""
    if draw.below(4):
        payload["memo"] = " · ".join(draw.one(MEMOS) for _ in range(1 + draw.below(2)))
    payload["reference"] = f"{draw.bits(32):08x}"
    room_bytes = draw.heavy_tailed(least=64, most=MAX_PAYLOAD_BYTES) - len(encode(payload)) - 10
    bill: list[dict[str, Any]] = []
    while True:
        line = {"item": draw.one(GOODS), "quantity": 1 + draw.below(99), "taxed": not draw.below(2)}
        room_bytes -= len(encode(line)) + 1
        if room_bytes < 0:
            return payload | {"bill": bill} if bill else payload
        bill.append(line)


def encode(value: object) -> bytes:
    """JSON as short as it goes, in UTF-8."""
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()


def main() -> None:
    """Write the lines to a file, or to stdout."""
    parser = argparse.ArgumentParser(prog="python -m tools.sample", description=__doc__)
    parser.add_argument("--count", type=int, default=20_000, help="how many lines (20000)")
    parser.add_argument("--seed", type=int, default=1, help="the same seed, the same bytes (1)")
    parser.add_argument("--output", type=Path, help="a file to write; stdout without it")
    arguments = parser.parse_args()
    if arguments.count < 0:
        parser.error("--count: must not be below zero")
    lines = (encode(each) + b"\n" for each in transactions(arguments.count, arguments.seed))
    if arguments.output is not None:
        with arguments.output.open("wb") as file:
            file.writelines(lines)
        return
    try:
        sys.stdout.buffer.writelines(lines)
        sys.stdout.buffer.flush()
    except BrokenPipeError:  # the reader, `head` perhaps, has seen enough
        sys.stderr.close()
        sys.exit(0)


if __name__ == "__main__":
    main()
