"""Pays between the customers of two ledgers. docs/examples/sharding.md explains the method.

Usage: `python clearing.py SOURCE_URLS TARGET_URLS POSITION_FILE` runs the worker of one direction.
The variables SOURCE_TOKEN and TARGET_TOKEN have the tokens, if the ledgers need tokens.
"""

import os
import re
import sys
from contextlib import suppress
from decimal import localcontext
from pathlib import Path

from bitnexus import DeclinedError, Ledger, Transfer

CLEARING, SUSPENSE = "clearing", "suspense"
CUSTOMER = re.compile(r"customers:[a-z0-9-]{1,64}")


def pay(homes: dict[str, Ledger], payer: str, payee: str, amount: str, order: str) -> Transfer:
    """Pay directly within one ledger, and otherwise through the clearing account."""
    ledger = homes[payer]
    credited = payee if homes[payee] is ledger else CLEARING
    return ledger.transfer(payer, credited, amount, "EUR", id=order, metadata={"payee": payee})


def settle(source: Ledger, target: Ledger, debit: Transfer) -> None:
    """Deliver or return the money that a transfer has paid into the clearing account."""
    with localcontext(prec=100):  # the default precision would round to 28 digits
        amount = sum(posting.amount for posting in debit.postings if posting.account == CLEARING)
    if debit.status != "posted" or amount <= 0:
        return
    step, reference = f"{CLEARING}:{debit.id}", debit.id
    payee = debit.metadata.get("payee") if isinstance(debit.metadata, dict) else None
    if isinstance(payee, str) and CUSTOMER.fullmatch(payee):
        with suppress(DeclinedError):
            target.transfer(CLEARING, payee, amount, "EUR", id=f"{step}:pay", reference=reference)
            return
    try:
        source.reverse(debit.id, id=f"{step}:return")
    except DeclinedError:
        source.transfer(CLEARING, SUSPENSE, amount, "EUR", id=f"{step}:park", reference=reference)


def run_worker(source: Ledger, target: Ledger, position: Path) -> None:
    """Settle each transfer of the source ledger. After an error, start the worker again."""
    first, last_hash = position.read_text().split() if position.exists() else (0, None)
    draft = position.with_name(f"{position.name}.tmp")
    for block in source.filtered_events(int(first), user_prefix=CLEARING, previous_hash=last_hash):
        for transfer in block.transfers:
            settle(source, target, transfer)
        draft.write_text(f"{block.index + 1} {block.hash}")
        draft.replace(position)


if __name__ == "__main__":
    with (
        Ledger(sys.argv[1], token=os.environ.get("SOURCE_TOKEN")) as source_ledger,
        Ledger(sys.argv[2], token=os.environ.get("TARGET_TOKEN")) as target_ledger,
    ):
        run_worker(source_ledger, target_ledger, Path(sys.argv[3]))
