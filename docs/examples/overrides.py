"""Lists the overridden controls in a verified export of blocks. See year-end.md.

Usage: python overrides.py ledger.jsonl
"""

import argparse
import json
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

type Json = dict[str, Any]
TOKENS_FORMAT = 4
CONTROLS = ("keys", "threshold", "floor", "ceiling", "frozen", "closed")


class Audit:
    """Follows the lock, the accounts and the tokens through the chain, and collects findings."""

    def __init__(self) -> None:
        self.reopenings: list[tuple[str, str, list[str]]] = []
        """The lock after and before each reopening, and its lines. No lock is an empty string."""
        self.overdrafts: list[str] = []
        self.changes: list[str] = []
        self.forced: list[str] = []
        self.unsigned: list[str] = []
        self.issues: defaultdict[str, dict[str, Json]] = defaultdict(dict)
        """The issuances of each token name, by digest."""
        self.unlisted_authors: Counter[str] = Counter()
        """The number of operations of each author that had no valid token in the chain."""
        self._has_tokens = False
        self._revoked: set[str] = set()
        self._locked = ""
        self._accounts: dict[str, Json] = {}

    def add_block(self, block: Json) -> None:
        """Add the next block."""
        decisions = {decision["id"]: decision for decision in block.get("decisions", ())}
        for decision in decisions.values():
            if decision["verdict"] in {"accepted", "itemized"}:
                self._add_decision(decision, block)
        # Before the switch to format 4, any client could write a record that imitates an issuance.
        # A conditional or signed record has a decision, and is never an issuance.
        for record in block["transactions"] if self._has_tokens else ():
            is_token = record["user_id"] == "cluster" and record["kind"] == "token"
            if is_token and record["id"] not in decisions:
                self._add_token_record(record["payload"], block)
        self._has_tokens |= block["version"] >= TOKENS_FORMAT

    def sections(self) -> dict[str, list[str]]:
        """Return the lines of each heading."""
        return {
            "Reopened periods": [line for _, _, lines in self.reopenings for line in lines],
            "Accounts opened with a negative floor or no floor": self.overdrafts,
            "Changed controls": self.changes,
            "Forced operations": self.forced,
            "Entries without an account's threshold": self.unsigned,
            "Token names that were issued twice": [
                f"{name}: issued in block {issue['index']} by {issue['by']}"
                for name, issues in self.issues.items()
                if len(issues) > 1
                for issue in issues.values()
            ],
            "Authors without a valid token in the chain": [
                f"{author}: {count} operations" for author, count in self.unlisted_authors.items()
            ],
        }

    def _add_decision(self, decision: Json, block: Json) -> None:
        author = decision.get("author", "(no author)")
        if decision["operation"] != "expire" and not self._had_token(author, block["timestamp"]):
            self.unlisted_authors[author] += 1
        label = f"block {block['index']}, {decision['operation']} {decision['id']} by {author}"
        states = [result for result in decision["results"] if "version" in result]
        if decision["operation"] == "lock_period":
            self._add_lock(decision["terms"]["through"] or "", label)
        elif date := decision["terms"].get("date"):
            for after, before, lines in reversed(self.reopenings):
                if after < date <= before:
                    lines.append(f"  admitted on {date}: {label}: {', '.join(map(amount, states))}")
                    break
        if decision["terms"].get("options", {}).get("force"):
            self.forced.append(f"{label}: {', '.join(map(amount, states))}")
        for state in states:
            self._add_state(state, decision["signers"], label)

    def _add_lock(self, through: str, label: str) -> None:
        if through < self._locked:
            line = f"{label}: moved the lock from {self._locked} to {through or 'none'}"
            self.reopenings.append((through, self._locked, [line]))
        self._locked = through

    def _add_state(self, state: Json, signers: list[str], label: str) -> None:
        before = self._accounts.get(state["account"])
        self._accounts[state["account"]] = state
        if before is None:
            if (floor := state["floor"]) is None or floor.startswith("-"):
                self.overdrafts.append(
                    f"{label}: {state['account']!r} with floor {floor or 'none'}"
                )
            return
        for field in CONTROLS:
            if (old := before.get(field)) != (new := state.get(field)):
                self.changes.append(f"{label}: {field} of {state['account']!r}: {old} -> {new}")
        signed = len(set(signers).intersection(before.get("keys", ())))
        if signed < (threshold := before.get("threshold", 0)):
            self.unsigned.append(f"{label}: {amount(state)}, {signed} of {threshold} signatures")

    def _add_token_record(self, payload: Json, block: Json) -> None:
        if payload["by_digest"] in self._revoked:
            return  # the nodes ignore this record
        if payload["action"] == "revoke":
            self._revoked.update(payload["digests"])
        else:
            token = payload["token"]
            issue = {"index": block["index"], "by": payload["by"], "expires": token["expires"]}
            self.issues[token["name"]].setdefault(token["digest"], issue)

    def _had_token(self, name: str, timestamp: str) -> bool:
        now = datetime.fromisoformat(timestamp)
        return any(
            issue["expires"] is None or now < datetime.fromisoformat(issue["expires"])
            for digest, issue in self.issues.get(name, {}).items()
            if digest not in self._revoked
        )


def amount(state: Json) -> str:
    """Format the change of an account's balance. The quotes escape control characters."""
    return f"{state['account']!r} {state['amount']} {state['currency']}"


def read_blocks(file: Path) -> Iterator[Json]:
    """Yield the blocks of an export. Raises ValueError unless they are consecutive from block 0."""
    with file.open(encoding="utf-8") as export:
        for index, line in enumerate(export):
            try:
                block = json.loads(line)
            except ValueError:
                raise ValueError(f"line {index + 1} is incomplete or is not JSON") from None
            if not isinstance(block, dict) or "transactions" not in block:
                raise ValueError(f"line {index + 1} is not a block. Export with --what blocks")
            if block["index"] != index:
                raise ValueError(f"block {index} is missing. Export the whole chain")
            yield block


def main() -> None:
    """Print the findings in the export that the command line names."""
    parser = argparse.ArgumentParser(description="List the overridden controls.")
    parser.add_argument("export", type=Path, help="a verified export of all blocks")
    file = parser.parse_args().export
    audit = Audit()
    block = None
    try:
        for block in read_blocks(file):
            audit.add_block(block)
    except (OSError, ValueError) as error:
        sys.exit(f"Cannot read {file}: {error}")
    if block is None:
        sys.exit(f"Cannot read {file}: the file is empty")
    print(f"Blocks 0 to {block['index']}, the last recorded at {block['timestamp']}")
    for heading, lines in audit.sections().items():
        print(heading, *(lines or ["none"]), sep="\n  ")


if __name__ == "__main__":
    main()
