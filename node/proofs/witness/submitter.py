"""Submits a node's applied heads to its witnesses, and keeps their cosignatures in memory.

Every node submits its own view of the chain, so a witness notices if two members were shown
different histories, and no node depends on another for cosignatures. A witness cosigns its latest
head again on request, which is how a restarted node gets the cosignatures back.

In each round, all witnesses that are not busy or backing off receive the same head. Their
cosignatures can therefore be combined, and a slow witness delays no other witness.
"""

import asyncio
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from http import HTTPStatus
from random import Random
from typing import Final, NoReturn

from bitnexus.consensus.alarms import Alarm, AlarmCode
from bitnexus.node.proofs.cosignatures import verify_cosignatures
from bitnexus.node.proofs.errors import NotWitnessedError
from bitnexus.node.proofs.make import ProofBuilder
from bitnexus.node.proofs.signed_head import HeadError, key_id, parse_head, signature_line
from bitnexus.node.proofs.witness.client import WitnessClient, WitnessError
from bitnexus.node.proofs.witness.protocol import MAX_SIGNATURES, SIZE_LINE, encode_submission
from bitnexus.node.protocol.input.signing import FileSigner
from bitnexus.node.protocol.outcomes import LedgerError
from bitnexus.node.system.log import get_logger
from bitnexus.storage.errors import StorageError

POLL_S: Final = 0.25
MAX_BACKOFF_S: Final = 60.0
REFRESH_S: Final = 600.0
"""How often an unchanged head is submitted, so that its cosignatures have a recent time."""
ALARM_INTERVALS: Final = 3
ALARM_MARGIN_S: Final = 60
_ATTEMPTS: Final = 3
"""The requests of one submission. Another node may advance the witness between two requests."""
_FORK: Final = "It has cosigned a different history of this ledger"
_ADVICE: Final[dict[int, str]] = {
    HTTPStatus.FORBIDDEN: "Register this node's key, which `bitnexus witness log-key` prints",
    HTTPStatus.NOT_FOUND: "Check the URL, and register the output of `bitnexus witness log-key`",
    HTTPStatus.UNPROCESSABLE_ENTITY: _FORK,
}

_log = get_logger("witness")


@dataclass(frozen=True, slots=True)
class WitnessedHead:
    """The cosignature lines of the head of `size` blocks, by the witness's key id in hex."""

    size: int
    lines: dict[str, str] = field(default_factory=dict)

    def added_to(self, note: str) -> str:
        """Return the signed head `note`, which must have this size, with the cosignatures."""
        return note + "".join(self.lines.values())


@dataclass(slots=True)
class _Progress:
    """This node's state for one witness."""

    client: WitnessClient
    witness_size: int = 0
    """The size of the witness's latest head, as far as this node knows."""
    cosigned_size: int = 0
    cosigned_s: float = 0.0
    waiting_since_s: float | None = None
    """The start of the first submission since the last success."""
    retry_s: float = 0.0
    backoff_s: float = 0.0
    is_busy: bool = False
    error: WitnessError | None = None


class WitnessSubmitter:
    """The witnesses and cosignatures of one node. Use it from one asyncio loop only."""

    def __init__(
        self,
        clients: Sequence[WitnessClient],
        proving: ProofBuilder,
        *,
        applied_size: Callable[[], int],
        interval_s: float,
        shared_key: FileSigner | None,
        is_suspended: Callable[[], bool] = lambda: False,
        clock_s: Callable[[], float] = time.monotonic,
    ) -> None:
        """`shared_key` also signs each submitted head, for witnesses that accept only one key.

        No head is submitted while `is_suspended` is true. A witness that cosigns an abandoned chain
        refuses the real chain permanently.
        """
        self._is_suspended = is_suspended
        self._witnesses = {client.key.id.hex(): _Progress(client) for client in clients}
        self._proving = proving
        self._applied_size = applied_size
        self._interval_s = interval_s
        self._shared_key = shared_key
        self._clock_s = clock_s
        self._current = WitnessedHead(0)
        self._heads: list[WitnessedHead] = []
        """Newest first. A head is dropped when all of its witnesses have cosigned a newer head."""
        self._changed = asyncio.Event()
        self._errors = 0

    @property
    def ids(self) -> Collection[str]:
        """The key ids of the configured witnesses, in hex."""
        return self._witnesses.keys()

    @property
    def alarms(self) -> list[Alarm]:
        """One WITNESS alarm for each witness that refuses heads or has lagged for too long."""
        limit_s = ALARM_INTERVALS * self._interval_s + ALARM_MARGIN_S
        return [
            AlarmCode.WITNESS.alarm(
                f"{one.client.key.name} has not cosigned for {self._lag_s(one)} s: {one.error}"
            )
            for one in self._witnesses.values()
            if one.error is not None and (one.error.is_refusal or self._lag_s(one) > limit_s)
        ]

    @property
    def metrics(self) -> dict[str, int]:
        """The counters and gauges by metric name. Empty without witnesses."""
        if not (witnesses := self._witnesses.values()):
            return {}
        return {
            "witness_size": min(one.cosigned_size for one in witnesses),
            "witness_lag_s": max(map(self._lag_s, witnesses)),
            "witnesses_failing": sum(one.error is not None for one in witnesses),
            "witness_errors_total": self._errors,
        }

    async def witnessed(
        self, least_size: int, *, count: int, among: Collection[str], timeout_s: float
    ) -> WitnessedHead:
        """Return the newest head of at least `least_size` blocks with `count` cosignatures.

        Only the configured key ids in `among` count. Raises NotWitnessedError after `timeout_s`.
        """
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    for head in self._heads:
                        if head.size >= least_size and len(head.lines.keys() & among) >= count:
                            return head
                    await self._changed.wait()
        except TimeoutError:
            causes = "; ".join(
                f"{one.client.key.name}: {one.error or f'cosigned {one.cosigned_size} blocks'}"
                for hex_id, one in self._witnesses.items()
                if hex_id in among
            )
            detail = f"no head of at least {least_size} blocks has the required cosignatures"
            raise NotWitnessedError(f"{detail} ({count}) yet. {causes}") from None

    async def run(self, random: Random) -> NoReturn:
        """Start at most one round per interval, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                # The jitter keeps the rounds of different nodes from colliding repeatedly.
                pause_s = self._interval_s * random.uniform(1, 1.2)
                await asyncio.sleep(pause_s if self.start_round(tasks) else POLL_S)

    def start_round(self, tasks: asyncio.TaskGroup) -> bool:
        """Submit the applied head to each witness that is due. Return False if none is due."""
        if self._is_suspended():
            return False
        size, now_s = self._applied_size(), self._clock_s()
        if size != self._current.size:
            self._current = WitnessedHead(size)
        due = [
            one
            for one in self._witnesses.values()
            if not one.is_busy
            and now_s >= one.retry_s
            and (one.cosigned_size < size or now_s - one.cosigned_s >= REFRESH_S)
        ]
        for one in due:
            one.is_busy = True
            if one.waiting_since_s is None:
                one.waiting_since_s = now_s
            tasks.create_task(self._submit(one, self._current))
        return bool(due)

    async def _submit(self, one: _Progress, head: WitnessedHead) -> None:
        try:
            line = await self._cosignature(one, head.size)
        except WitnessError as error:
            self._fail(one, error)
        except (LedgerError, StorageError) as error:  # the node repairs its own damage
            self._fail(one, WitnessError(f"this node cannot build the proof: {error}"))
        else:
            if line is not None:
                self._succeed(one, head, line)
        one.is_busy = False

    async def _cosignature(self, one: _Progress, size: int) -> str | None:
        """Return the verified line, or None if another node was faster. Raises WitnessError."""
        # A size that was too large earlier is confirmed again, because the witness may be reset.
        old_size = one.witness_size if one.witness_size <= size else 0
        for _ in range(_ATTEMPTS):
            status, text = await self._send(one, old_size, size)
            if status == HTTPStatus.OK:
                return await self._verified(one, size, text)
            if status == HTTPStatus.UNPROCESSABLE_ENTITY and 0 < old_size < size:
                # A failed proof is no evidence, but a second signed head of the same size is.
                await self._send(one, old_size, old_size)
            has_other_size = SIZE_LINE.fullmatch(text) and int(text) != old_size
            if status == HTTPStatus.CONFLICT and old_size == size and not has_other_size:
                # Earlier versions of the specification use 409 for another root at the same size.
                raise _status_error(status, text, _FORK)
            if status != HTTPStatus.CONFLICT or not SIZE_LINE.fullmatch(text):
                raise _status_error(status, text, _ADVICE.get(status))
            old_size = one.witness_size = int(text)
            if old_size > (applied := self._applied_size()):
                raise WitnessError(
                    f"it has cosigned {old_size} blocks, but this node has only {applied}. Either "
                    "this node lags, or the chain was truncated or forked"
                )
            if old_size > size:
                return None
        raise WitnessError(f"it reported a different size {_ATTEMPTS} times in a row")

    async def _send(self, one: _Progress, old_size: int, size: int) -> tuple[int, str]:
        note = await self._proving.head(size)
        if self._shared_key is not None:
            head = parse_head(note).head
            shared_id = key_id(head.origin, bytes.fromhex(self._shared_key.public_key))
            signature = self._shared_key.sign(head.text.encode())
            note += signature_line(head.origin, shared_id + signature)
        path = (await self._proving.consistency(old_size, size)).path if old_size else []
        body = encode_submission(old_size, [bytes.fromhex(each) for each in path], note)
        if self._is_suspended():
            raise WitnessError("this node has suspended its submissions")
        return await one.client.add_checkpoint(body)

    async def _verified(self, one: _Progress, size: int, lines: str) -> str:
        """Return the witness's line from a successful response. Raises WitnessError."""
        text = parse_head(await self._proving.head(size)).text
        try:
            signed = parse_head(f"{text}\n{lines}")
            is_plain = signed.text == text and len(signed.signatures) <= MAX_SIGNATURES
            found = verify_cosignatures(signed, [one.client.key]) if is_plain else ()
        except HeadError as error:
            raise WitnessError(f"its response is invalid: {error}", is_refusal=True) from error
        if not found:
            detail = "its response has no cosignature from the configured key. Check the vkey"
            raise WitnessError(detail, is_refusal=True)
        return found[0].line

    def _succeed(self, one: _Progress, head: WitnessedHead, line: str) -> None:
        if one.error is not None:
            _log.info("witness_resumed", witness=one.client.key.name, size=head.size)
        one.witness_size = one.cosigned_size = head.size
        one.cosigned_s, one.backoff_s = self._clock_s(), 0.0
        one.error = one.waiting_since_s = None
        head.lines[one.client.key.id.hex()] = line
        candidates, self._heads = sorted([head, *self._heads], key=lambda each: -each.size), []
        for each in candidates:
            if not any(each.lines.keys() <= newer.lines.keys() for newer in self._heads):
                self._heads.append(each)
        self._changed.set()
        self._changed.clear()

    def _fail(self, one: _Progress, error: WitnessError) -> None:
        if one.error is None or one.error.is_refusal != error.is_refusal:
            _log.warning("witness_failed", witness=one.client.key.name, error=str(error))
        self._errors += 1
        one.error = error
        one.backoff_s = min(2 * one.backoff_s or self._interval_s, MAX_BACKOFF_S)
        one.retry_s = self._clock_s() + one.backoff_s

    def _lag_s(self, one: _Progress) -> int:
        return 0 if one.waiting_since_s is None else int(self._clock_s() - one.waiting_since_s)


def _status_error(status: int, text: str, advice: str | None) -> WitnessError:
    detail = f"it responded with status {status}, {text.strip()[:120]!r}"
    is_busy = status == HTTPStatus.TOO_MANY_REQUESTS or status >= HTTPStatus.INTERNAL_SERVER_ERROR
    return WitnessError(f"{detail}. {advice}" if advice else detail, is_refusal=not is_busy)
