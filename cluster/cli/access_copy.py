"""Copies the access file to the nodes, locally or over ssh.

Unlike scp, the copy replaces the target atomically and keeps its owner and mode. A node that read a
partly written file could lose the `users` or `expires` line of a token.
"""

from __future__ import annotations

import re
import shlex
import subprocess
from typing import TYPE_CHECKING, Final

import msgspec

from bitnexus.cluster.cli.files import naming, reading
from bitnexus.node.config import split_address
from bitnexus.node.process.errors import CommandError, ExitCode
from bitnexus.node.recovery.bootstrap import MEMBER_FILE

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

_REMOTE: Final = re.compile(r"((?:[^/@:]+@)?(?:\[[^/\]]+\]|[^/:]+)):(.*)", re.DOTALL)
"""`[user@]host:path`. As in scp, a slash before the first colon makes a target local."""
_TIMEOUT_S: Final = 120
_REPLACE: Final = r"""
set -eu
fail() { echo "$1" >&2; exit 1; }
owner() { ls -nd -- "$1" | awk '{print $3, $4}'; }
[ -f "$1" ] || fail "no such file"
file=$(readlink -f -- "$1")
if grep -qv '^[[:space:]]*\(#.*\)\{0,1\}$' "$file" && ! grep -q sha256: "$file"; then
    fail "not an access file"
fi
new=$(mktemp "$file.XXXXXX")
trap 'rm -f "$new"' EXIT
cp -p "$file" "$new"
[ "$(owner "$file")" = "$(owner "$new")" ] || fail "cannot keep the owner, copy as root"
cat >"$new"
[ "$(wc -c <"$new")" -eq "$2" ] || fail "the transfer was interrupted"
if [ "$3" != any ] && { echo "$3"; cat "$new"; echo; echo END-OF-NEW; cat "$file"; } | awk '
    $0 == "END-OF-NEW" { old = 1 }
    !/^[ \t]*#/ && match($0, /sha256:[0-9a-f]+/) {
        digest = substr($0, RSTART, RLENGTH)
        if (!old) kept[digest] = 1; else if (!(digest in kept)) lost = 1
    }
    END { exit !lost }'; then
    fail "it has tokens that the local file lacks, and a copy would revoke them"
fi
sync "$new"
mv -f "$new" "$file"
sync "$(dirname "$file")"
"""
"""A shell script that replaces the access file $1 with $2 bytes from standard input.

$3 lists the token digests that the copy may revoke, one per line, or is `any`.
"""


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
        member_files = sorted(file.parent.glob(f"*/{MEMBER_FILE}"))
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


def copy_access_file(
    file: Path, targets: Iterable[str], *, may_revoke: Iterable[bytes] | None
) -> dict[str, str]:
    """Copy the file to every target, even after a failure. Return the errors by target.

    A target is not replaced if it would lose a token whose digest is not in `may_revoke`. None
    allows the loss of any token.
    """
    revocable = "any" if may_revoke is None else "\n".join(f"sha256:{d.hex()}" for d in may_revoke)
    with naming(file, code=ExitCode.CONFIG):
        content = file.read_bytes()
    return {target: error for target in targets if (error := _copy(content, target, revocable))}


def _copy(content: bytes, target: str, revocable: str) -> str | None:
    """Replace one target with `content`. Return the error, or None on success."""
    remote = _REMOTE.fullmatch(target)
    path = target if remote is None else remote[2].removeprefix("~/")
    command = ["sh", "-c", _REPLACE, "sh", path, str(len(content)), revocable]
    if remote is not None:
        host = remote[1].replace("[", "").replace("]", "")
        command = ["ssh", "-o", "ConnectTimeout=10", "--", host, shlex.join(command)]
    try:
        done = subprocess.run(
            command, input=content, capture_output=True, timeout=_TIMEOUT_S, check=False
        )
    except OSError as error:
        return f"cannot run {command[0]}: {error.strerror}"
    except subprocess.TimeoutExpired:
        return f"timed out after {_TIMEOUT_S} s"
    if done.returncode == 0:
        return None
    lines = done.stderr.decode(errors="replace").strip().splitlines()
    return lines[-1] if lines else f"exit code {done.returncode}"
