"""Runs trials in child processes, because a damaged page can crash or hang LMDB."""

import ctypes
import logging
import multiprocessing
import os
import signal
import traceback
from collections import Counter
from functools import cache
from typing import NamedTuple

import nacl.bindings
import structlog

from bitnexus.consensus.errors import PicklableError
from bitnexus.node.process.crash_trace import record_crashes
from bitnexus.node.protocol.outcomes import LostChainError

HUNG_CPU_S = 60
BLOCKED_S = 600
_MEMORY = "/dev/shm"  # noqa: S108 - each search creates a private directory there
TRIALS_DIRECTORY = _MEMORY if os.access(_MEMORY, os.W_OK) else None
"""A file system in memory, because a trial syncs many times."""
_ERRORS = (AssertionError, PicklableError, LostChainError)
"""Any other exception ends the search."""
_HUNG = (-signal.SIGVTALRM, -signal.SIGALRM)
_FORK = multiprocessing.get_context("fork")


class Progress(ctypes.Structure):
    """The state of the current trial, in memory that outlasts the child process."""

    _fields_ = tuple(
        (name, ctypes.c_int) for name in ("number", "starts", "saves", "repairs", "is_saving")
    )


class Findings(NamedTuple):
    outcomes: Counter
    """The number of faults by their kind, the kind of the damaged page and the outcome."""
    violations: list


def search(trial, faults):
    """Run `trial` once for each fault. After a signal, restart the trial as a supervisor would."""
    findings = Findings(Counter(), [])
    progress = _FORK.RawValue(Progress)
    done = 0
    while done < len(faults):
        reader, writer = _FORK.Pipe(duplex=False)
        child = _FORK.Process(target=_run, args=(trial, faults, done, progress, writer))
        child.start()
        writer.close()
        with reader:
            for outcome, error in _received(reader):
                fault = faults[done]
                findings.outcomes[fault.kind, fault.place, outcome] += 1
                if error:
                    findings.violations.append(f"{trial.name}: fault {done}, {fault}: {error}")
                done += 1
        child.join()
        assert child.exitcode <= 0, f"{trial.name}: fault {done}, {faults[done]} raised an error"
        assert child.exitcode not in _HUNG, f"{trial.name}: {faults[done]} has hung"
        if child.exitcode:
            findings.outcomes[faults[done].kind, faults[done].place, "signal"] += 1
    return findings


def _run(trial, faults, first, progress, writer):
    # Signatures take a fifth of a trial's time, and the trials repeat them.
    nacl.bindings.crypto_sign_open = cache(nacl.bindings.crypto_sign_open)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    record_crashes(trial.data_dir)
    for number, fault in enumerate(faults[first:], first):
        if not progress.starts:
            progress.number, progress.saves, progress.repairs = number, 0, 0
            progress.is_saving = False
            trial.damage(fault)
        signal.setitimer(signal.ITIMER_VIRTUAL, HUNG_CPU_S)
        signal.alarm(BLOCKED_S)
        try:
            result = trial.run(fault, progress), None
        except _ERRORS as error:
            result = "violation", "".join(traceback.format_exception(error, limit=-3))
        progress.starts = 0
        writer.send(result)


def _received(reader):
    while True:
        try:
            yield reader.recv()
        except EOFError:
            return
