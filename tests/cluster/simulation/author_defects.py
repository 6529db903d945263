"""Planted defects in the two changes of chain format 4: authors, and postings of zero."""

from functools import partial
from unittest.mock import patch

from msgspec.structs import replace

from bitnexus.cluster.chaos.clients.teller import postings_between
from bitnexus.consensus.accounts import blocks, follow_ups
from bitnexus.node.member import intake
from bitnexus.node.member.forwarding import Forwarding
from bitnexus.node.member.mempool import Mempool
from bitnexus.node.member.pending_submissions import PendingSubmissions
from tests.cluster.simulation.account_defects import HOLD, SHORT_HOLD
from tests.cluster.simulation.defects import Defect, replaced
from tests.cluster.simulation.scripts import request, sends


def one_author_per_forward(right):
    def authors_by_id(forward, transactions):
        return right(replace(forward, authors=forward.authors[:1]), transactions)

    return authors_by_id


def forwards_batch_without_author(right):
    def send_batch(self, batch):
        with patch.object(batch, "author", ""):
            return right(self, batch)

    return send_batch


def queues_without_authors(right):
    return lambda self, batch, _authors, **options: right(self, batch, {}, **options)


def signs_expiries(right):
    """The leader adds an author to each expiry."""

    def expire(self, hold_ids, **named):
        state = self._state
        authors = state.authors
        if authors is not None:
            state.authors = Everyone()
        try:
            return right(self, hold_ids, **named)
        finally:
            state.authors = authors

    return expire


class Everyone:
    def get(self, _id):
        return "leader"


def in_format(module, chain_format):
    """Every member applies a module's rule of format 4 from another format on."""
    return ((module, "AUTHORS_FORMAT", replaced(chain_format)),)


ZERO_POSTINGS = [*postings_between("ada", "eve", "1"), ("bob", "0", "EUR")]
CAPTURES_ZERO = sends(HOLD, request("capture", HOLD, postings=ZERO_POSTINGS))
WRONG_AUTHOR = "has the author .*, but .* sent it"
author_defect = partial(Defect, workload="mixed", seconds=4.0, profile="calm")

AUTHOR_DEFECTS = (
    author_defect(
        "a follower forwards a batch without its author",
        ((Forwarding, "send_batch", forwards_batch_without_author),),
        WRONG_AUTHOR,
    ),
    author_defect(
        "a single request loses its author",
        ((PendingSubmissions, "author_of", replaced(lambda *_: "")),),
        WRONG_AUTHOR,
    ),
    author_defect(
        "all requests of a forward get the first author",
        ((intake, "authors_by_id", one_author_per_forward),),
        WRONG_AUTHOR,
        profile="network",
    ),
    author_defect(
        "the leader queues a batch without its author",
        ((Mempool, "add_all", queues_without_authors),),
        WRONG_AUTHOR,
        script=sends(),
    ),
    author_defect(
        "an expiry has an author",
        ((blocks.BlockBuilder, "expire", signs_expiries),),
        "expire .* has the author|rejects block .*author",
        script=sends(SHORT_HOLD),
    ),
    author_defect(
        "authors are recorded in format 3", in_format(blocks, 3), "before the switch to format 4"
    ),
    author_defect(
        "format 4 declines a posting of zero",
        in_format(follow_ups, 6),
        "is (exceeds_hold|exceeds_transfer|currency_mismatch), but the model gives",
        script=CAPTURES_ZERO,
    ),
    author_defect(
        "format 3 ignores a posting of zero",
        in_format(follow_ups, 3),
        "but the model gives .*(exceeds_hold|exceeds_transfer|currency_mismatch)",
        script=CAPTURES_ZERO,
        workload="payments",
    ),
)
