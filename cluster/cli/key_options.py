"""Reads the public key that an option specifies, either directly or as the name of a file."""

import os
import stat
from pathlib import Path

from bitnexus.cluster.errors import CommandError, ExitCode, exit_on
from bitnexus.cluster.files import naming
from bitnexus.node.protocol.public_keys import MAX_TEXT_BYTES, to_public_key


def key_or_file(value: str, option: str) -> str:
    """Return the key in hex if `value` is a key or names a key file, and otherwise `value`.

    The caller's validation reports other values. Raises CommandError if a file has no key.
    """
    try:
        return to_public_key(value).hex()
    except ValueError as error:
        if "-----BEGIN" in value:  # the caller might print a private key
            raise CommandError(f"{option} {error}", ExitCode.USAGE) from None
        exists = os.path.exists(value)  # noqa: PTH110 - Path raises for a name that is too long
        if not exists and not value.endswith((".pem", ".der", ".pub")):
            return value
    with naming(file := Path(value)), file.open("rb") as stream:
        content = stream.read(MAX_TEXT_BYTES + 1)
        mode = os.fstat(stream.fileno()).st_mode
    with exit_on(ValueError, code=ExitCode.USAGE, prefix=f"{option}: {file} "):
        key = to_public_key(content).hex()
    # The private key of a node and the recovery key are also 64 hex digits.
    if key.encode() == content.strip() and stat.S_ISREG(mode) and not mode & stat.S_IROTH:
        raise CommandError(
            f"{option}: {file} may be a private key, because it has 64 hex digits and is not "
            "readable by all users. Pass the public key itself, or a PEM or DER file",
            ExitCode.USAGE,
        )
    return key
