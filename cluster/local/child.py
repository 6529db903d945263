"""Launcher for a supervised program: sets its user and parent-death signal, then calls exec.

It runs as a script in a fresh interpreter (about 10 ms), because a process with threads must not
run Python code between fork and exec. It therefore imports only the standard library. The
parent-death signal is available only on Linux.
"""

import ctypes
import os
import signal
import sys

_PR_SET_PDEATHSIG = 1


def launcher(
    death_signal: signal.Signals = signal.SIGKILL, account: tuple[int, int] | None = None
) -> tuple[str, ...]:
    """Return a command prefix that makes a program receive `death_signal` when this process ends.

    `account` is the (uid, gid) to run the program as, without supplementary groups. With None, the
    program runs as the current user.
    """
    identity = "" if account is None else f"{account[0]}:{account[1]}"
    words = (str(os.getpid()), str(int(death_signal)), identity)
    return (sys.executable, "-I", "-S", __file__, *words)


def become(parent_pid: int, death_signal: int, identity: str, program: list[str]) -> None:
    """Switch user, set the parent-death signal and exec `program`. Does not return.

    Raises:
        OSError: a system call failed, or the program does not exist.
        SystemExit: the parent has already exited.
    """
    if identity:
        uid, gid = map(int, identity.split(":"))
        if os.geteuid() == 0:
            os.setgroups([])
            os.setresgid(gid, gid, gid)
            os.setresuid(uid, uid, uid)
        os.umask(0o077)
    if sys.platform == "linux":
        # Changing the user clears this setting, but exec preserves it. See prctl(2).
        if ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, death_signal) != 0:
            raise OSError(ctypes.get_errno(), "prctl(PR_SET_PDEATHSIG)")
    if os.getppid() != parent_pid:
        # The parent exited before prctl was called, so the signal will never arrive.
        raise SystemExit(1)
    os.execv(program[0], program)  # noqa: S606 - deliberately without a shell


if __name__ == "__main__":
    become(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3], sys.argv[4:])
