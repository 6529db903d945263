"""BitNexus Ledger: `from bitnexus import Ledger, LedgerClient, Node`, and what they raise.

Each name is imported on first use, so that a client does not load the code of a node.
`bitnexus-ledger` contains all names. `bitnexus-ledger-client` lacks `Node` and the other names that
need PostgreSQL, LMDB or a server.

PYTEST_DONT_REWRITE: without this word, pytest warns if the package was imported before it started.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from bitnexus.consensus.membership.changes import ChangeError as ChangeError
    from bitnexus.consensus.membership.members import GenesisError as GenesisError
    from bitnexus.consensus.membership.members import Member as Member
    from bitnexus.consensus.payload import InvalidTransactionError as InvalidTransactionError
    from bitnexus.consensus.transaction import Transaction as Transaction
    from bitnexus.node import VERSION as VERSION
    from bitnexus.node.account_types import Account as Account
    from bitnexus.node.account_types import CurrencySum as CurrencySum
    from bitnexus.node.account_types import DeclinedError as DeclinedError
    from bitnexus.node.account_types import Entry as Entry
    from bitnexus.node.account_types import Posting as Posting
    from bitnexus.node.account_types import Statement as Statement
    from bitnexus.node.account_types import StatementRow as StatementRow
    from bitnexus.node.account_types import Transfer as Transfer
    from bitnexus.node.account_types import TrialBalance as TrialBalance
    from bitnexus.node.api.shapes import Backup as Backup
    from bitnexus.node.api.shapes import (
        BlockDetail as BlockDetail,
    )
    from bitnexus.node.api.shapes import (
        BlockPage as BlockPage,
    )
    from bitnexus.node.api.shapes import BlockSummary as BlockSummary
    from bitnexus.node.api.shapes import Checkpoint as Checkpoint
    from bitnexus.node.api.shapes import (
        Cluster as Cluster,
    )
    from bitnexus.node.api.shapes import (
        ConfirmedClock as ConfirmedClock,
    )
    from bitnexus.node.api.shapes import Fault as Fault
    from bitnexus.node.api.shapes import FilteredBlock as FilteredBlock
    from bitnexus.node.api.shapes import (
        HistoryItem as HistoryItem,
    )
    from bitnexus.node.api.shapes import (
        HistoryPage as HistoryPage,
    )
    from bitnexus.node.api.shapes import (
        MemberList as MemberList,
    )
    from bitnexus.node.api.shapes import (
        MembersChanged as MembersChanged,
    )
    from bitnexus.node.api.shapes import MemberState as MemberState
    from bitnexus.node.api.shapes import (
        NewTransaction as NewTransaction,
    )
    from bitnexus.node.api.shapes import Problem as Problem
    from bitnexus.node.api.shapes import (
        Receipt as Receipt,
    )
    from bitnexus.node.api.shapes import (
        ReceiptLookup as ReceiptLookup,
    )
    from bitnexus.node.api.shapes import RecordedTransaction as RecordedTransaction
    from bitnexus.node.api.shapes import Total as Total
    from bitnexus.node.api.shapes import TotalsPage as TotalsPage
    from bitnexus.node.api.shapes import Verdict as Verdict
    from bitnexus.node.client.blocking import Ledger as Ledger
    from bitnexus.node.client.errors import (
        AccessError as AccessError,
    )
    from bitnexus.node.client.errors import (
        BatchError as BatchError,
    )
    from bitnexus.node.client.errors import (
        ChangeRefusedError as ChangeRefusedError,
    )
    from bitnexus.node.client.errors import ClusterMismatchError as ClusterMismatchError
    from bitnexus.node.client.errors import (
        ConflictError as ConflictError,
    )
    from bitnexus.node.client.errors import (
        InvalidContentError as InvalidContentError,
    )
    from bitnexus.node.client.errors import (
        LedgerClientError as LedgerClientError,
    )
    from bitnexus.node.client.errors import (
        LedgerFullError as LedgerFullError,
    )
    from bitnexus.node.client.errors import MissingSignaturesError as MissingSignaturesError
    from bitnexus.node.client.errors import (
        NoHttpError as NoHttpError,
    )
    from bitnexus.node.client.errors import (
        NotFoundError as NotFoundError,
    )
    from bitnexus.node.client.errors import (
        NotProvedError as NotProvedError,
    )
    from bitnexus.node.client.errors import (
        PositionError as PositionError,
    )
    from bitnexus.node.client.errors import (
        ProtocolError as ProtocolError,
    )
    from bitnexus.node.client.errors import (
        RejectedError as RejectedError,
    )
    from bitnexus.node.client.errors import (
        UnavailableError as UnavailableError,
    )
    from bitnexus.node.client.errors import (
        UnknownChangeFateError as UnknownChangeFateError,
    )
    from bitnexus.node.client.errors import (
        UnknownOutcomeError as UnknownOutcomeError,
    )
    from bitnexus.node.client.errors import (
        UsageError as UsageError,
    )
    from bitnexus.node.client.ledger import LedgerClient as LedgerClient
    from bitnexus.node.client.prepared import Prepared as Prepared
    from bitnexus.node.config import (
        ConfigError as ConfigError,
    )
    from bitnexus.node.config import (
        NodeConfig as NodeConfig,
    )
    from bitnexus.node.config import (
        load_config as load_config,
    )
    from bitnexus.node.files.folder_lock import DataFolderInUseError as DataFolderInUseError
    from bitnexus.node.identity import IdentityError as IdentityError
    from bitnexus.node.input.account_requests import NewPosting as NewPosting
    from bitnexus.node.input.account_requests import NewTransfer as NewTransfer
    from bitnexus.node.input.signing import FileSigner as FileSigner
    from bitnexus.node.input.signing import Signer as Signer
    from bitnexus.node.json_types import NewSignature as NewSignature
    from bitnexus.node.outcomes import (
        BehindError as BehindError,
    )
    from bitnexus.node.outcomes import (
        ChainFormatError as ChainFormatError,
    )
    from bitnexus.node.outcomes import (
        LedgerError as LedgerError,
    )
    from bitnexus.node.outcomes import (
        LostChainError as LostChainError,
    )
    from bitnexus.node.outcomes import (
        NodeFailedError as NodeFailedError,
    )
    from bitnexus.node.outcomes import (
        NoLeaderError as NoLeaderError,
    )
    from bitnexus.node.outcomes import (
        RefusedError as RefusedError,
    )
    from bitnexus.node.outcomes import (
        UnknownChangeError as UnknownChangeError,
    )
    from bitnexus.node.peers.transport import TransportError as TransportError
    from bitnexus.node.proofs.decisions import NetAmount as NetAmount
    from bitnexus.node.proofs.decisions import OutcomeError as OutcomeError
    from bitnexus.node.proofs.decisions import ProvedBalance as ProvedBalance
    from bitnexus.node.proofs.decisions import ProvedDecision as ProvedDecision
    from bitnexus.node.proofs.decisions import verify_decision as verify_decision
    from bitnexus.node.proofs.errors import PaymentError as PaymentError
    from bitnexus.node.proofs.errors import PolicyError as PolicyError
    from bitnexus.node.proofs.payments import verify_payment as verify_payment
    from bitnexus.node.proofs.policy import Policy as Policy
    from bitnexus.node.proofs.signed_head import Head as Head
    from bitnexus.node.proofs.signed_head import HeadError as HeadError
    from bitnexus.node.proofs.signed_head import SignedHead as SignedHead
    from bitnexus.node.proofs.statements import ProvedEntry as ProvedEntry
    from bitnexus.node.proofs.statements import ProvedStatement as ProvedStatement
    from bitnexus.node.proofs.statements import verify_statement as verify_statement
    from bitnexus.node.proofs.verify import ProofError as ProofError
    from bitnexus.node.proofs.verify import ProvedTransaction as ProvedTransaction
    from bitnexus.node.proofs.verify import verify_proof as verify_proof
    from bitnexus.node.runtime.account_methods import UnknownAccountError as UnknownAccountError
    from bitnexus.node.runtime.account_methods import UnknownTransferError as UnknownTransferError
    from bitnexus.node.runtime.node import Node as Node
    from bitnexus.storage.errors import (
        BlockNotFoundError as BlockNotFoundError,
    )
    from bitnexus.storage.errors import (
        DamagedBlockError as DamagedBlockError,
    )
    from bitnexus.storage.errors import (
        StorageError as StorageError,
    )
else:

    def __getattr__(name: str) -> object:
        """Import one of the names above; raises ImportError where its distribution is missing."""
        if name == "__all__":
            return _installed_names()
        if name not in _HOMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from importlib import import_module  # noqa: PLC0415 - for the names alone

        home = f"{__name__}.{_HOMES[name]}"
        try:
            value = getattr(import_module(home), name)
        except ModuleNotFoundError as error:
            if error.name != home:
                raise
            raise ImportError(
                f"{name} is part of bitnexus-ledger, and only bitnexus-ledger-client is installed",
                name=home,
            ) from None
        globals()[name] = value
        return value


def __dir__() -> list[str]:
    return sorted({*globals(), *_installed_names()})


def _installed_names() -> list[str]:
    """Return the public names that the installed distribution provides."""
    from importlib.util import find_spec  # noqa: PLC0415 - keeps `import bitnexus` fast

    return sorted(name for name, home in _HOMES.items() if find_spec(f"{__name__}.{home}"))


_NAMES: Final = {
    "consensus.membership.changes": "ChangeError",
    "consensus.membership.members": "GenesisError Member",
    "consensus.payload": "InvalidTransactionError",
    "consensus.transaction": "Transaction",
    "node": "VERSION",
    "node.account_types": "Account CurrencySum DeclinedError Entry Posting Statement "
    "StatementRow Transfer TrialBalance",
    "node.input.account_requests": "NewPosting NewTransfer",
    "node.runtime.account_methods": "UnknownAccountError UnknownTransferError",
    "node.api.shapes": "Backup "
    "BlockDetail BlockPage BlockSummary Checkpoint Cluster Fault FilteredBlock "
    "ConfirmedClock "
    "HistoryItem HistoryPage MemberList MembersChanged MemberState NewTransaction Problem Receipt "
    "ReceiptLookup RecordedTransaction Total TotalsPage Verdict",
    "node.client.ledger": "LedgerClient",
    "node.client.blocking": "Ledger",
    "node.client.prepared": "Prepared",
    "node.input.signing": "FileSigner Signer",
    "node.json_types": "NewSignature",
    "node.client.errors": "AccessError BatchError ChangeRefusedError ClusterMismatchError "
    "ConflictError InvalidContentError LedgerClientError LedgerFullError NoHttpError NotFoundError "
    "NotProvedError PositionError ProtocolError RejectedError UnavailableError "
    "MissingSignaturesError UnknownChangeFateError UnknownOutcomeError UsageError",
    "node.config": "ConfigError NodeConfig load_config",
    "node.files.folder_lock": "DataFolderInUseError",
    "node.identity": "IdentityError",
    "node.outcomes": "BehindError ChainFormatError LedgerError LostChainError NoLeaderError "
    "NodeFailedError RefusedError UnknownChangeError",
    "node.proofs.decisions": "NetAmount OutcomeError ProvedBalance ProvedDecision verify_decision",
    "node.proofs.errors": "PaymentError PolicyError",
    "node.proofs.payments": "verify_payment",
    "node.proofs.policy": "Policy",
    "node.proofs.signed_head": "Head HeadError SignedHead",
    "node.proofs.statements": "ProvedEntry ProvedStatement verify_statement",
    "node.proofs.verify": "ProofError ProvedTransaction verify_proof",
    "node.runtime.node": "Node",
    "node.peers.transport": "TransportError",
    "storage.errors": "BlockNotFoundError DamagedBlockError StorageError",
}
"""The names that type checkers import, for programs that run: a test compares both lists."""
_HOMES: Final = {name: module for module, names in _NAMES.items() for name in names.split()}
