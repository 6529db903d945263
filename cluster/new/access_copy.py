"""Reads and replaces the access files of the nodes, locally or over ssh.

Unlike scp, the copy replaces the target atomically and keeps its owner and mode. A node that read a
partly written file could lose the `users` or `expires` line of a token.
"""

import re
import shlex
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.files import reading
from bitnexus.node.config import split_address
from bitnexus.node.recovery.bootstrap import MEMBER_FILE
from bitnexus.storage.paths import in_subdirectories

_REMOTE: Final = re.compile(r"((?:[^/@:]+@)?(?:\[[^/\]]+\]|[^/:]+)):(.*)", re.DOTALL)
"""`[user@]host:path`. As in scp, a slash before the first colon makes a target local."""
_TIMEOUT_S: Final = 120
_BEGIN: Final = "BEGIN-ACCESS-FILE"
"""Separates a file from any output of the remote shell's startup files."""
_OPEN: Final = r"""
set -eu
fail() { echo "$1" >&2; exit 1; }
[ -f "$1" ] || fail "no such file"
file=$(readlink -f -- "$1")
"""
_READ: Final = r"""
if grep -qv '^[[:space:]]*\(#.*\)\{0,1\}$' "$file" && ! grep -q sha256: "$file"; then
    fail "not an access file"
fi
echo "$2"
cat "$file"
"""
"""A shell script that prints the line $2 and the access file $1."""
_REPLACE: Final = r"""
owner() { ls -nd -- "$1" | awk '{print $3, $4}'; }
new=$(mktemp "$file.XXXXXX")
both=$(mktemp "$file.XXXXXX")
trap 'rm -f "$new" "$both"' EXIT
cp -p "$file" "$new"
[ "$(owner "$file")" = "$(owner "$new")" ] || fail "cannot keep the owner, copy as root"
cat >"$both"
[ "$(wc -c <"$both")" -eq "$(($2 + $3))" ] || fail "the transfer was interrupted"
tail -c "+$(($2 + 1))" "$both" >"$new"
sync "$new"
exec 9<"$file"
flock 9 2>/dev/null || true
[ "$(cksum <"$file")" != "$(cksum <"$new")" ] || exit 0
[ "$(cat "$file" "$new" | cksum)" = "$(cksum <"$both")" ] || fail "another command has changed it"
mv -f "$new" "$file"
sync "$(dirname "$file")"
"""
"""A shell script that replaces the access file $1, unless the file has changed since it was read.

Standard input has $2 bytes of the old content and $3 bytes of the new content. On a machine without
`flock`, a change between the comparison and the rename is lost.
"""


class TargetError(Exception):
    """A target cannot be read or replaced."""


class _MemberFile(msgspec.Struct, frozen=True):
    http: str


def expand_targets(file: Path, templates: Iterable[str]) -> list[str]:
    """Expand {name} and {host} once for each node directory next to the access file.

    Raises:
        CommandError: a template has a placeholder and there are no node directories.
    """
    targets = []
    for template in templates:
        if "{name}" not in template and "{host}" not in template:
            targets.append(template)
            continue
        member_files = in_subdirectories(file.parent, MEMBER_FILE)
        if not member_files:
            detail = (
                f"--copy-to: {{name}} and {{host}} need the node directories from `bitnexus cluster"
                f" new` next to {file}. Without them, repeat --copy-to for each node."
            )
            raise CommandError(detail, ExitCode.USAGE)
        for member_file in member_files:
            with reading(member_file):
                member = msgspec.json.decode(member_file.read_bytes(), type=_MemberFile)
                host = split_address(member.http)[0]
            target = template.replace("{host}", f"[{host}]" if ":" in host else host)
            targets.append(target.replace("{name}", member_file.parent.name))
    return list(dict.fromkeys(targets))


def read_target(target: str) -> bytes:
    """Return the content of a node's access file. Raises TargetError."""
    return _run(_READ, target, [_BEGIN]).partition(f"{_BEGIN}\n".encode())[2]


def replace_target(target: str, old: bytes, new: bytes) -> None:
    """Replace a node's access file if its content is still `old`. Raises TargetError."""
    _run(_REPLACE, target, [str(len(old)), str(len(new))], old + new)


def _run(script: str, target: str, arguments: list[str], content: bytes = b"") -> bytes:
    """Run a script on the target's machine, and return its output. Raises TargetError."""
    remote = _REMOTE.fullmatch(target)
    path = target if remote is None else remote[2].removeprefix("~/")
    command = ["sh", "-c", _OPEN + script, "sh", path, *arguments]
    if remote is not None:
        host = remote[1].replace("[", "").replace("]", "")
        command = ["ssh", "-o", "ConnectTimeout=10", "--", host, shlex.join(command)]
    try:
        done = subprocess.run(
            command, input=content, capture_output=True, timeout=_TIMEOUT_S, check=False
        )
    except OSError as error:
        raise TargetError(f"cannot run {command[0]}: {error.strerror}") from error
    except subprocess.TimeoutExpired as error:
        raise TargetError(f"timed out after {_TIMEOUT_S} s") from error
    if done.returncode != 0:
        lines = done.stderr.decode(errors="replace").strip().splitlines()
        raise TargetError(lines[-1] if lines else f"exit code {done.returncode}")
    return done.stdout
