"""Plays a user who follows each option that an error offers, and compares the books.

python -m tests.cluster.bookkeeping.imports.corpus.advice  # prints the counts for all cases
"""

import re
import shlex
import sys
from collections import Counter
from decimal import Decimal
from functools import cache
from itertools import chain
from typing import NamedTuple

import typer.testing

from tests.cluster.bookkeeping.imports.corpus.cases import SIZES, generate, with_opening
from tests.cluster.bookkeeping.imports.corpus.runner import ASKED, RIGHT, run_case

_MAX_ERRORS = 3
_PLACEHOLDER = re.compile(r"\b(COLUMN|ROWS|TEXT|NAME|A,B|N)\b")
_NO_BALANCE = ["--balance", "none"]
_REPEATED = ("--where", "--balance-rows")
_FACTS = {"--currency =EUR", "--opening-from equity", "--account bank", "--counter-account shop"}


class Result(NamedTuple):
    """Where the offered options lead."""

    errors: int | None
    """The fewest errors before the books are right, or None if no offered option leads there."""
    wrong: list
    """The added options with which a command exits with 0 and the books are wrong.

    Nothing can refute a false answer after `--balance none`, so such a command counts only if its
    answers also occur in a command that gives the right books.
    """
    output: str


def follow_advice(case, *, gives_balance=False):
    """Run a case, and then each option of each error. `gives_balance` starts with the balance."""
    case = with_opening(case)
    closing = f"{sum(map(Decimal, case.totals.values())):f}"
    *earlier, last = case.steps
    earlier = [_prepared(step) for step in earlier]
    is_statement = "--account" in last.options
    pending = [["--closing-balance", closing] if gives_balance and is_statement else []]
    wrong, outputs, true_options = [], [], [{"--balance none"}]
    for errors in range(_MAX_ERRORS + 1):
        following = []
        is_right = False
        for added in pending:
            given = last.options[4:] if "--account" in added else last.options  # not --from, --to
            steps = [*earlier, last._replace(options=[*given, *added])]
            outcome, output = run_case(steps, case.account, case.totals, case.warning)
            outputs.append(f"with {shlex.join(added)}:\n{output}")
            if outcome == ASKED:
                following += _answers(output, added, closing)
            elif outcome != RIGHT:
                wrong.append(added)
            else:
                is_right = True
                true_options.append(_options(added) | {"--balance none"})
        counted = [words for words in wrong if _is_fair(words, true_options)]
        # A file with only foreign rows is right if it is refused, also with the offered options.
        if is_right or (errors == 1 and not counted and len(case.totals) == 1 < len(case.steps)):
            return Result(errors, counted, "\n".join(outputs))
        pending = list({frozenset(words): words for words in following}.values())
    return Result(None, counted, "\n".join(outputs))


def _is_fair(words, true_options):
    """Return whether a command has a balance check, or gives only true answers."""
    options = _options(words)
    is_checked = "--closing-balance" in words or "--balance none" not in options
    return is_checked or any(options <= true for true in true_options)


def _options(words):
    """Return each effective option with its value, except for the facts that the user supplies."""
    given = [f"--{text}" for text in f" {' '.join(words)}".split(" --")[1:]]
    last = {text if text.startswith(_REPEATED) else text.split()[0]: text for text in given}
    return set(last.values()) - _FACTS


def _prepared(step):
    """Return an earlier step with the answers that make it succeed."""
    if "--account" in step.options and "--opening-from" not in step.options:
        return step._replace(options=[*step.options, *_NO_BALANCE])
    if step.text.partition("\r")[0].endswith(",id") and "--keep-ids" not in step.options:
        return step._replace(options=[*step.options, "--ignore-columns", "id"])
    return step


def _answers(output, added, closing):
    """Return the options for each next attempt. The user knows the facts that an error asks for."""
    known = {
        "--closing-balance AMOUNT": ["--closing-balance", closing],
        "--balance none --closing-balance AMOUNT": [*_NO_BALANCE, "--closing-balance", closing],
        "--opening-from ACCOUNT": ["--opening-from", "equity"],
        "--account NAME": ["--account", "bank", "--counter-account", "shop"],
        "--currency =CODE": ["--currency", "=EUR"],
    }
    offers = [text for text in dict.fromkeys(output.split("`")[1::2]) if text.startswith("--")]
    if "--account" in added or "the amount is negative" not in output:
        del known["--account NAME"]
    facts = [word for offer in offers for word in known.get(offer, ())]
    unchecked = [offer for offer in offers if offer.startswith("--balance none")]
    choices = [
        shlex.split(offer)
        for offer in offers
        if offer not in [*known, *unchecked] and not _PLACEHOLDER.search(offer)
        if " " in offer or offer == "--keep-ids"
    ]
    # The user answers all questions about balance rows at once.
    choices.append([word for words in choices if words[0] == "--balance-rows" for word in words])
    others = (known.get(offer, ()) for offer in offers if "--closing-balance" not in offer)
    other_facts = list(chain.from_iterable(others))
    answers = [facts]
    if "--closing-balance" not in added:
        answers += [[*offer.split(), *other_facts] for offer in unchecked if offer not in known]
    attempts = ([*added, *answer, *choice] for answer in answers for choice in [[], *choices])
    return [words for words in attempts if not set(words) <= set(added)]


if __name__ == "__main__":
    # Typer's runner rebuilds all commands on each call, which takes longer than most cases.
    typer.testing._get_command = cache(typer.testing._get_command)
    counts = Counter()
    for family, size in SIZES.items():
        for seed in range(size):
            result = follow_advice(generate(family, seed))
            counts["wrong" if [] in result.wrong else f"errors: {result.errors}"] += 1
            counts["an offered option is wrong"] += any(result.wrong)
    sys.stdout.writelines(f"{name}: {count}\n" for name, count in sorted(counts.items()))
