"""Generates sample transactions as JSON lines: `python -m tools.sample --count N --seed S`.

Each line is `{"id", "user_id", "kind", "payload"}`: a deposit, transfer, withdrawal or reversal of
the previous transaction. Accounts follow a Zipf distribution, memos use many scripts, and payloads
range from 50 bytes to 4 KB. Amounts follow docs/concepts/records.md: they are strings, outgoing
money is negative, and a reversal has the opposite sign.

The same seed produces the same bytes on every machine, because only `Random.random` and
`getrandbits` are used, whose sequences are stable across Python versions, and no float determines
more than one integer. A longer run starts with the lines of a shorter run.
"""

import argparse
import json
import sys
import uuid
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from decimal import Decimal
from itertools import accumulate
from pathlib import Path
from random import Random
from typing import Any, Final

MIN_PAYLOAD_BYTES: Final = 50
MAX_PAYLOAD_BYTES: Final = 4_096
ACCOUNTS: Final = 2_000
FIRST_MOMENT_MS: Final = 1_767_225_600_000
"""2026-01-01T00:00:00Z, the start time of every sample."""
BEYOND_FLOATS: Final = 2**53 + 1
"""The smallest integer that a float cannot represent. It exposes readers that parse as float."""
KINDS: Final = ("deposit", "deposit", "transfer", "transfer", "transfer", "withdrawal", "reversal")
"""Sampled uniformly, so repeats act as weights."""
NAMES: Final = ("кошелёк", "口座", "חשבון", "compte-d'épargne", "बचत-खाता", "💼", "Spar+Giro 100%")
MEMOS: Final = (
    "Rent",
    "Invoice 4711, second reminder",
    "Groceries & household",
    "Café au lait, déjà payé",
    "Cafe\u0301 au lait, de\u0301ja\u0300 paye\u0301",  # the same with combining characters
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
    "👩‍👩‍👧‍👦 holiday fund 🏖️",  # one emoji of seven code points
    "👍🏽 thanks! 🇨🇭➡️🇯🇵",
    "Z\u0351\u036f\u0310a\u0321\u0348l\u0334\u030dg\u0300o\u0489",  # stacked combining marks
    'say "cheese" \\ or \\n',
    "two\nlines,\ta tab\r\nand an end",
    "e-mail: treasurer@example.org",
    "𝔘nicode 𝟛 beyond the basic plane",
    "\u200fمرحبا\u200e left and right",
)
GOODS: Final = ("paper, A4", "toner", "café crème", "Schrauben M6×40", "電池", "ручка", "चाय", "🥐")

_SHARES: Final = list(accumulate(1_000_000_000 // rank for rank in range(1, ACCOUNTS + 1)))


class Draw:
    """Reproducible random choices from one seed, based on integers."""

    def __init__(self, seed: int) -> None:
        self._random = Random(seed)
        self.bits = self._random.getrandbits

    def below(self, limit: int) -> int:
        return int(self._random.random() * limit)

    def one[Item](self, items: Sequence[Item]) -> Item:
        return items[self.below(len(items))]

    def account(self) -> str:
        """Return an account name from a Zipf distribution: rank n is 1/n as likely as rank 1.

        One account in eight has a name that must be escaped in a URL.
        """
        number = bisect_right(_SHARES, self.below(_SHARES[-1]))
        name = "account" if (number + 3) % 8 else NAMES[number // 8 % len(NAMES)]
        return f"{name}-{number:04d}"

    def heavy_tailed(self, *, least: int, most: int) -> int:
        """Return a number from `least` to `most`. Each doubling is half as likely."""
        scale = least
        while scale < most and self.below(2):
            scale *= 2
        return min(most, scale + self.below(scale))


def transactions(count: int, seed: int) -> Iterator[dict[str, Any]]:
    """Yield `count` sample transactions, as described in the module docstring."""
    draw = Draw(seed)
    moment_ms = FIRST_MOMENT_MS
    last: dict[str, Any] = {"kind": "reversal"}
    for _ in range(count):
        moment_ms += 1 + draw.below(40)  # ascending UUIDv7 ids: RFC 9562 section 5.7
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
    """Add a reference, usually a memo, and invoice lines up to a random payload size."""
    if draw.below(4):
        payload["memo"] = " · ".join(draw.one(MEMOS) for _ in range(1 + draw.below(2)))
    payload["reference"] = f"{draw.bits(32):08x}"
    free_bytes = draw.heavy_tailed(least=64, most=MAX_PAYLOAD_BYTES) - len(encode(payload)) - 10
    bill: list[dict[str, Any]] = []
    while True:
        line = {"item": draw.one(GOODS), "quantity": 1 + draw.below(99), "taxed": not draw.below(2)}
        free_bytes -= len(encode(line)) + 1
        if free_bytes < 0:
            return payload | {"bill": bill} if bill else payload
        bill.append(line)


def encode(value: object) -> bytes:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tools.sample", description=__doc__)
    parser.add_argument(
        "--count", type=int, default=20_000, help="number of lines (default: 20000)"
    )
    parser.add_argument("--seed", type=int, default=1, help="random seed (default: 1)")
    parser.add_argument("--output", type=Path, help="file to write (default: stdout)")
    arguments = parser.parse_args()
    if arguments.count < 0:
        parser.error("--count must not be negative")
    lines = (encode(each) + b"\n" for each in transactions(arguments.count, arguments.seed))
    if arguments.output is not None:
        with arguments.output.open("wb") as file:
            file.writelines(lines)
        return
    try:
        sys.stdout.buffer.writelines(lines)
        sys.stdout.buffer.flush()
    except BrokenPipeError:  # the reader, such as `head`, closed the pipe
        sys.stderr.close()
        sys.exit(0)


if __name__ == "__main__":
    main()
