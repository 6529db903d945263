"""The errors of verifying a proof, and of collecting its signatures."""

from bitnexus.consensus.errors import PicklableError
from bitnexus.node.protocol.errors import LedgerError
from bitnexus.node.system.printable import printable


class ProofError(PicklableError, ValueError):
    """A proof failed verification. `field` is the path of the invalid part."""

    def __init__(self, field: str, detail: str) -> None:
        detail = printable(detail)  # it can quote the proof
        super().__init__(f"{field}: {detail}")
        self.field = field
        self.detail = detail


class PolicyError(ProofError):
    """A proof lacks signatures that the policy requires, or shows an unaccepted recovery."""


class PaymentError(ProofError):
    """A proof does not show the expected payment, or any effect on the expected account."""


class NoMajorityError(LedgerError):
    """Too few voters signed a head in time. The message names each missing voter and the cause."""


class NotWitnessedError(LedgerError):
    """Too few witnesses cosigned a head in time. The message names each cause."""
