"""Decides whether a node's cluster requires tokens, and remembers that across restarts.

A cluster requires tokens as soon as any voter has had an access file. A node learns this from its
own configuration, from a token in the chain, or from another member. It then serves no client
without an access file of its own (`node.api.http.server`), but it still takes part in consensus.

A `Hello` states the requirement before any Raft message, so such a node forwards nothing that it
has accepted since its start. A member of version 0.13.0 reveals its access file only in a `Report`.
"""

from typing import Final

from bitnexus.node.config import TOKENS_REQUIRED_FILE
from bitnexus.node.runtime.parts.owner import Owner
from bitnexus.node.system.files.staged import write_atomically
from bitnexus.node.system.log import get_logger
from bitnexus.storage.paths import exists

_log: Final = get_logger("node")


def load_requirement(node: Owner) -> None:
    """Apply the requirement that the node's own files show. Raises OSError."""
    node.token_state.is_required = exists(node.config.data_dir / TOKENS_REQUIRED_FILE)
    if node.config.access_file is not None:
        require_tokens(node, "this node has had an access file")


def check_chain(node: Owner) -> None:
    """Require tokens if the chain has issued or revoked a token."""
    if len(node.token_state.chain.history):
        require_tokens(node, "the chain contains tokens")


def require_tokens(node: Owner, evidence: str) -> None:
    """Require tokens permanently. The saved file shows the `evidence` to an operator."""
    if node.token_state.is_required:
        return
    node.token_state.is_required = True
    node.token_state.announce()
    try:
        write_atomically(node.config.data_dir / TOKENS_REQUIRED_FILE, f"{evidence}\n")
    except OSError as error:  # A full disk is not fatal. The next start finds the evidence again.
        _log.warning("token_requirement_not_saved", error=str(error))
