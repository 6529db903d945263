"""The view from inside a pod: the chart's values, the volume and the volume's claim."""

import fcntl
import http.client
import json
import os
import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import cached_property
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

import msgspec

from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.kubernetes.messages import CLAIM_FILE, Claim
from bitnexus.cluster.new.node import Introduction, NewNode, init_node
from bitnexus.node.config import NODE_FILE, dump_toml, load_config, read_toml
from bitnexus.node.protocol.outgoing import cluster_context
from bitnexus.node.system.files.directory_sync import sync_directory
from bitnexus.node.system.files.staged import write_atomically
from bitnexus.storage.paths import exists

PEER_PORT: Final = 7001
HTTP_PORT: Final = 8001
_API_TIMEOUT_S: Final = 10.0
_CREATOR_FILE: Final = "created-by-pod"
"""The file of a data directory with the UID of the pod that created its key."""
_HEADER: Final = "# Each new pod rewrites this file from the chart's `settings`.\n"


class Release(msgspec.Struct, frozen=True, kw_only=True):
    """The chart's `release.json`. A newer chart may add fields."""

    name: str
    namespace: str
    replicas: int
    hold: list[str]
    claim_check: bool
    settings: dict[str, Any]

    def command(self, arguments: str) -> str:
        """Return a `bitnexus kubernetes` command line for this release, for use in a message."""
        option = "" if self.name == "ledger" else f" --release {self.name}"
        return f"bitnexus kubernetes {arguments}{option}"

    def http_address(self, pod: str) -> str:
        """Return the address at which clients in any namespace reach a pod."""
        return f"{pod}.{self.name}.{self.namespace}.svc:{HTTP_PORT}"


@dataclass(frozen=True, kw_only=True)
class Pod:
    """The pod in which this process runs, as one check of the gate or one request sees it."""

    name: str
    uid: str
    volume: Path
    config_dir: Path
    api_dir: Path
    release: Release

    @classmethod
    def load(cls) -> Pod:
        """Read the variables of the container `gate`, and the chart's current values.

        Raises CommandError if the values have the addresses of another namespace's ledger.
        """
        config_dir = Path(os.environ["POD_CONFIG_DIR"])
        release = msgspec.json.decode((config_dir / "release.json").read_bytes(), type=Release)
        if release.namespace != os.environ["POD_NAMESPACE"]:
            raise CommandError(
                f"the release was copied from the namespace {release.namespace}, and would change "
                "that namespace's ledger. Delete the copy, or render the chart with --namespace "
                f"{os.environ['POD_NAMESPACE']}",
                ExitCode.OTHER_CLUSTER,
            )
        return cls(
            name=os.environ["POD_NAME"],
            uid=os.environ["POD_UID"],
            volume=Path(os.environ["POD_VOLUME_DIR"]),
            config_dir=config_dir,
            api_dir=Path(os.environ["POD_API_DIR"]),
            release=release,
        )

    @property
    def data_dir(self) -> Path:
        """The directory that the container `node` runs."""
        return self.volume / "node"

    @cached_property
    def claim(self) -> Claim:
        """The volume's claim, whose UID is "" without the claim check. Raises CommandError.

        A pod that has passed the gate needs no API server when it restarts, because a claim cannot
        be replaced while a pod uses it, and `bitnexus kubernetes hold` deletes such a pod.
        """
        if not self.release.claim_check:
            return Claim("")
        recorded = self._recorded_uids()
        return Claim(recorded[0]) if recorded[1:] == [self.uid] else self._request_claim()

    @property
    def is_held_by_values(self) -> bool:
        """True if the chart's `hold` lists this pod."""
        return self.name in self.release.hold

    @property
    def is_held(self) -> bool:
        """True if the chart's values or the claim hold this pod. Raises CommandError."""
        return self.is_held_by_values or self.claim.hold is not None

    def may_be_reverted(self, directory: Path) -> bool:
        """Return whether this pod is held, and an earlier pod created the directory's key.

        Such a key may have run even if it is marked as unused, because a revert restores the mark.
        """
        file = directory / _CREATOR_FILE
        return self.is_held and not (exists(file) and file.read_bytes() == self.uid.encode())

    def joining_dir(self, claim: str) -> Path:
        """Return the directory of an unfinished join. A copy under another claim never resumes."""
        return self.volume / f"joining-{claim}"

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Wait for exclusive access to the volume, which the gate shares with requests."""
        descriptor = os.open(self.volume, os.O_RDONLY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)

    def is_trusted(self, claim: str) -> bool:
        """Return whether the volume's key may run under this claim."""
        return not claim or self._recorded_uids()[:1] == [claim]

    def record_claim(self, claim: str) -> None:
        """Durably record that the volume belongs to this claim."""
        if not self.is_trusted(claim):
            write_atomically(self.volume / CLAIM_FILE, f"{claim}\n")

    def record_start(self) -> None:
        """Durably record that this pod has passed the gate, after which it ignores a new hold."""
        if (claim := self.claim.uid) and self._recorded_uids() != [claim, self.uid]:
            write_atomically(self.volume / CLAIM_FILE, f"{claim} {self.uid}\n")

    def create_node(self, target: Path, cluster: Introduction | None = None) -> None:
        """Atomically create a data directory with a new key. `cluster` is a ledger to join."""
        staged = self._scratch_dir()
        new = NewNode(
            data_dir=staged,
            name=self.name,
            # Without the namespace, a copy in another namespace cannot reach these nodes.
            peer=f"{self.name}.{self.release.name}:{PEER_PORT}",
            http=self.release.http_address(self.name),
            access_file=self.config_dir / "access.toml",
            tls_certificate=self.config_dir / "tls.crt",
        )
        init_node(new, cluster)
        write_atomically(staged / _CREATOR_FILE, self.uid)
        self.configure(staged)
        move(staged, target)

    def discard(self, directory: Path) -> None:
        """Atomically delete a directory of the volume."""
        move(directory, scratch := self._scratch_dir())
        shutil.rmtree(scratch)

    def configure(self, directory: Path) -> None:
        """Write `node.toml` from the values. Raises ConfigError or CommandError."""
        settings = self.release.settings | {
            "name": self.name,
            "http_host": "::",
            "http_port": HTTP_PORT,
            "peer_bind": f"[::]:{PEER_PORT}",
            "access_file": str(self.config_dir / "access.toml"),
            "tls_certificate": str(self.config_dir / "tls.crt"),
            "tls_key": str(self.config_dir / "tls.key"),
        }
        file, text = directory / NODE_FILE, _HEADER + dump_toml(settings)
        if (before := file.read_text(encoding="utf-8")) == text:
            return
        if not before.startswith(_HEADER) and (lost := read_toml(file).keys() - settings.keys()):
            raise CommandError(
                f"{file} sets {', '.join(sorted(lost))}, but the chart's `settings` do not. Add "
                "each key to `settings`, or delete it from that file",
                ExitCode.CONFIG,
            )
        staged = directory / "settings.toml"
        write_atomically(staged, text)
        load_config(staged)
        move(staged, file)

    def _scratch_dir(self) -> Path:
        """Return an unused path, after deleting the files of an interrupted step."""
        if exists(scratch := self.volume / "scratch"):
            shutil.rmtree(scratch)
        return scratch

    def _recorded_uids(self) -> list[str]:
        file = self.volume / CLAIM_FILE
        return file.read_text(encoding="ascii", errors="replace").split() if exists(file) else []

    def _request_claim(self) -> Claim:
        claim = f"volume-{self.name}"
        path = f"/api/v1/namespaces/{self.release.namespace}/persistentvolumeclaims/{claim}"
        token = (self.api_dir / "token").read_text(encoding="ascii").strip()
        context = cluster_context(self.api_dir / "ca.crt")
        host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ["KUBERNETES_SERVICE_PORT"]
        server = http.client.HTTPSConnection(
            host, int(port), timeout=_API_TIMEOUT_S, context=context
        )
        try:
            with closing(server):
                server.request("GET", path, headers={"Authorization": f"Bearer {token}"})
                response = server.getresponse()
                if response.status == HTTPStatus.OK:
                    return Claim.from_object(json.load(response))
                cause = f"{response.status} {response.reason}"
        except (OSError, http.client.HTTPException) as error:
            cause = str(error)
        raise CommandError(
            f"cannot read the claim {claim} from the API server: {cause}. Allow that request, or "
            "see `claimCheck` in docs/operate/kubernetes.md",
            ExitCode.UNREACHABLE,
        )


def move(source: Path, target: Path) -> None:
    """Durably rename a file or a directory within its parent."""
    source.replace(target)
    sync_directory(target.parent)
