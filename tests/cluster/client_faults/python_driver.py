"""The driver of the Python client. It calls from threads, tasks and forks, and under signals."""

import asyncio
import ctypes
import errno
import json
import os
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from itertools import batched
from random import Random

import bitnexus
from bitnexus import BatchError, DeclinedError, Ledger, LedgerClient, NewTransaction, NewTransfer
from bitnexus.node.protocol.input.uuid7 import uuid7

OUTCOMES = {
    bitnexus.ConflictError: "conflict",
    bitnexus.NotFoundError: "not_found",
    bitnexus.RejectedError: "rejected",
    bitnexus.UsageError: "rejected",
    bitnexus.UnavailableError: "unavailable",
    bitnexus.UnknownOutcomeError: "unknown",
    bitnexus.ProtocolError: "unknown",
}
SIGNAL_ERRORS = (BlockingIOError, ConnectionResetError, TimeoutError, EOFError, KeyboardInterrupt)


def start(ledger, request):
    """Make a call, or return the awaitable of a `LedgerClient`."""
    if request["op"] == "account":
        return ledger.account(request["account"])
    if request["op"] == "get_transfer":
        return ledger.get_transfer(request["id"])
    options, transfers = (
        {"timeout_s": request["timeout_s"]},
        list(map(fields, request["transfers"])),
    )
    if request["op"] == "transfer":
        return ledger.transfer(**transfers[0], **options)
    if request["op"] == "transfers":
        return ledger.transfers([NewTransfer(**one) for one in transfers], **options)
    if request["op"] == "records":
        return ledger.record_transactions(list(map(record_of, transfers)), **options)
    operations = (ledger.atomic if request["op"] == "group" else ledger.batch)(**options)
    submit = submit_async if isinstance(ledger, LedgerClient) else submit_blocking
    return submit(operations, transfers, has_groups=request["op"] == "groups")


def record_of(transfer):
    user_id, key, payload = transfer["source"], transfer["id"], transfer["reference"]
    return NewTransaction(user_id=user_id, key=key, kind="note", payload=payload)


def fields(transfer):
    names = {"from": "source", "to": "target"}
    return {names.get(name, name): value for name, value in transfer.items()}


def submit_blocking(operations, transfers, *, has_groups):
    with suppress(BatchError), operations:
        groups = fill(operations, transfers, has_groups)
    return results_of(groups) or operations.results


async def submit_async(operations, transfers, *, has_groups):
    with suppress(BatchError):
        async with operations:
            groups = fill(operations, transfers, has_groups)
    return results_of(groups) or operations.results


def fill(operations, transfers, has_groups):
    """Add the transfers singly, or in groups of two. Return the groups."""
    groups = []
    for part in batched(transfers, 2, strict=False):
        with operations.atomic() if has_groups else nullcontext(operations) as group:
            for one in part:
                group.transfer(**one)
        groups.append(group)
    return groups if has_groups else []


def results_of(groups):
    results = []
    for group in groups:
        try:
            results += group.results
        except bitnexus.LedgerClientError as error:
            results += [error, error]
    return results


def result_of(value):
    if isinstance(value, bitnexus.Account):
        state = {"account": value.account, "balance": str(value.balance), "version": value.version}
        return {"outcome": "found"} | state
    if isinstance(value, DeclinedError):
        return {"outcome": "declined", "id": value.id}
    if isinstance(value, BaseException):
        return {"outcome": next(name for kind, name in OUTCOMES.items() if isinstance(value, kind))}
    return {"outcome": getattr(value, "status", "posted"), "id": value.id}


@contextmanager
def replying(request):
    """Yield a list for the call's return value, and reply with that value or the call's error."""
    values, reply = [], {"error": "crash"}
    try:
        yield values
        listed = values[0] if isinstance(values[0], list) else values
        reply = {"results": list(map(result_of, listed))}
    except BatchError as error:
        reply = {"results": list(map(result_of, error.outcomes))}
    except bitnexus.LedgerClientError as error:
        reply = {"error": result_of(error)["outcome"], "detail": repr(error)}
        if isinstance(error, DeclinedError) and request["op"] != "group":
            reply = {"results": [result_of(error)]}
    except SIGNAL_ERRORS as error:
        reply = {
            "error": "unknown" if error.args[-1:] == ("signal",) else "crash",
            "detail": repr(error),
        }
    finally:
        send({"n": request["n"]} | reply)


def send(document):
    os.write(1, json.dumps(document).encode() + b"\n")  # a short write to a pipe is atomic


def call(ledger, request, context=nullcontext()):  # noqa: B008 - it has no state
    with replying(request) as values, context:
        values.append(start(ledger, request))


class Threads:
    """Threads share one `Ledger`."""

    lanes = 12

    def __init__(self, options):
        self.ledger, self._pool = Ledger(**options), ThreadPoolExecutor(self.lanes)

    def submit(self, request):
        self._pool.submit(call, self.ledger, request)

    def close(self):
        self._pool.shutdown()
        self.ledger.close()


class Tasks:
    """Tasks share one `LedgerClient`."""

    lanes = 12

    def __init__(self, options):
        self._client, self._loop = LedgerClient(**options), asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever)
        self._thread.start()

    def submit(self, request):
        async def run():
            with replying(request) as values:
                try:
                    async with asyncio.timeout(request.get("abort_s")) as limit:
                        values.append(await start(self._client, request))
                except TimeoutError as error:
                    raise TimeoutError("signal" if limit.expired() else error) from error

        asyncio.run_coroutine_threadsafe(run(), self._loop)

    def close(self):
        asyncio.run_coroutine_threadsafe(self._client.aclose(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


class Signals(Threads):
    """The main thread calls, and a signal handler raises an exception during half of the calls."""

    lanes = 1

    def submit(self, request):
        random = Random(request["n"])
        is_calm = request.get("is_calm") or random.random() < 0.5
        context = nullcontext() if is_calm else interrupted(random)
        call(self.ledger, request, alarm(request["abort_s"]) if "abort_s" in request else context)


@contextmanager
def alarm(seconds):
    """Raise an exception after `seconds`, as the time limit of a task queue does."""

    def handle(*_):
        raise TimeoutError("signal")

    signal.signal(signal.SIGALRM, handle)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


@contextmanager
def interrupted(random):
    """Raise a signal when a built-in function returns to the client, as the interpreter can."""
    error, name = random.choice(SIGNAL_ERRORS), random.choice(["send", "send", "recv", None])
    left = random.randrange(200 if name is None else 1 + (name == "recv"))

    def handle(*_):
        raise error(*random.choice([(), (errno.ETIME,)]), "signal")

    def count_down(frame, event, function):
        nonlocal left
        is_client = frame.f_globals.get("__name__", "").startswith("bitnexus.")
        if event == "c_return" and is_client and name in {None, function.__name__}:
            left -= 1
            if left == -1:
                signal.raise_signal(signal.SIGALRM)

    signal.signal(signal.SIGALRM, handle)
    sys.setprofile(count_down)
    try:
        yield
    finally:
        sys.setprofile(None)


class Forks:
    """Workers inherit a used `Ledger` through a fork that runs no hooks, as under uWSGI."""

    lanes = 4

    def __init__(self, options):
        self._ledger, self._workers = Ledger(**options), []
        while not self._has_connection():
            pass
        uuid7()  # fills the pool of random ids
        for _ in range(self.lanes):
            reading, writing = os.pipe()
            if not (pid := ctypes.PyDLL(None).fork()):
                self._work(reading)
            os.close(reading)
            self._workers.append((pid, writing))

    def _has_connection(self):
        try:
            return self._ledger.members() and self._ledger.members()
        except bitnexus.UnavailableError:  # the round's timeout is too short for a busy machine
            return False

    def _work(self, reading):
        try:
            with os.fdopen(reading) as lines:
                while request := json.loads(lines.readline()):
                    call(self._ledger, request)
        finally:
            os._exit(0)

    def submit(self, request):
        os.write(self._workers[request["lane"]][1], json.dumps(request).encode() + b"\n")

    def close(self):
        for pid, writing in self._workers:
            os.write(writing, b"null\n")
            os.close(writing)
            os.waitpid(pid, 0)
        self._ledger.close()


MODES = {"threads": Threads, "tasks": Tasks, "signals": Signals, "forks": Forks}


def main():
    lanes = {name: mode.lanes for name, mode in MODES.items()}
    roles = {"aborting_modes": ["tasks", "signals"], "burst_mode": "tasks"}
    send({"modes": lanes, "owns_connections": True} | roles)
    mode = None
    for request in map(json.loads, sys.stdin):
        if request["op"] != "connect":
            mode.submit(request)
            continue
        if mode is not None:
            mode.close()
        names = "urls", "token", "ca_file", "timeout_s", "attempt_timeout_s"
        mode = MODES[request["mode"]]({name: request[name] for name in names})
        send({"n": request["n"]})
    if mode is not None:
        mode.close()


if __name__ == "__main__":
    main()
