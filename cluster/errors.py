"""The exception that the local cluster supervisor raises."""

from __future__ import annotations

from bitnexus.node.process.errors import CommandError, ExitCode


class ClusterError(CommandError):
    """A local cluster failed to start. `details` holds extra lines, such as the tail of a log."""

    def __init__(self, message: str, code: ExitCode, *, details: tuple[str, ...] = ()) -> None:
        super().__init__(message, code)
        self.code = code
        self.details = details
