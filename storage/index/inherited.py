"""The record of an index that another member has built, with the secret of its MACs.

The record is encrypted with this node's own secret, so an attacker without the node's key can
neither read nor choose it. Its file is inside the index, so a rebuild returns to the node's own
secret, even if an older release does the rebuild.
"""

from hashlib import blake2b
from pathlib import Path

import msgspec
from nacl.exceptions import CryptoError
from nacl.secret import SecretBox

from bitnexus.storage.errors import StorageFailedError
from bitnexus.storage.index.keyed_sums import derive_key


class Inheritance(msgspec.Struct, frozen=True):
    """The origin of an adopted index."""

    secret: bytes
    last_index: int
    """The last block that a donor has indexed."""
    donors: tuple[bytes, ...]
    """The public keys of the members whose index was copied without an audit in between."""

    def unaudited_donors(self, pending: range) -> tuple[bytes, ...]:
        """Return the donors if the `pending` blocks of the audit include inherited rows."""
        return self.donors if pending and pending.start <= self.last_index else ()

    def encrypted(self, own_secret: bytes) -> str:
        """Return the text of `inheritance_file`."""
        return _box(own_secret).encrypt(msgspec.json.encode(self)).hex()


def inheritance_file(index_dir: Path, own_secret: bytes) -> Path:
    """Return one node's file. It never replaces the file of a donor that adopted the index too."""
    return index_dir / f"inherited-{derive_key(own_secret, purpose=b'inherited file').hex()}"


def load_inheritance(index_dir: Path, own_secret: bytes) -> Inheritance | None:
    """Return the record, or None if it is missing or damaged. Raises StorageFailedError."""
    try:
        raw = bytes.fromhex(inheritance_file(index_dir, own_secret).read_text("ascii"))
        return msgspec.json.decode(_box(own_secret).decrypt(raw), type=Inheritance)
    except FileNotFoundError, NotADirectoryError, ValueError, CryptoError:
        return None
    except OSError as error:
        raise StorageFailedError(index_dir, error) from error


def mac_secret(index_dir: Path, own_secret: bytes) -> bytes:
    """Return the secret of the index's MACs. A damaged record therefore causes a rebuild."""
    inheritance = load_inheritance(index_dir, own_secret)
    return own_secret if inheritance is None else inheritance.secret


def _box(own_secret: bytes) -> SecretBox:
    key = blake2b(key=own_secret, digest_size=SecretBox.KEY_SIZE, person=b"inherited index")
    return SecretBox(key.digest())
