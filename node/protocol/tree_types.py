"""The pages of the account tree, as the clients return them and HTTP encodes them."""

from typing import Annotated

from msgspec import Meta

from bitnexus.node.protocol.account_types import Amount, Locked, LockedThrough
from bitnexus.node.protocol.json_types import Index, Shape


class TreeSum(Shape, frozen=True, kw_only=True):
    """The sums over accounts of one currency. `positive` sums only the positive balances.

    `opening`, `money_in` and `money_out` are null unless the request names a period.
    """

    currency: str
    accounts: int
    balance: Amount
    held: Amount
    positive: Amount
    opening: Amount | None = None
    money_in: Amount | None = None
    money_out: Amount | None = None


class TreeRow(Shape, frozen=True, kw_only=True):
    """An account, or a group: the account `name`, if it exists, and all accounts below `name:`."""

    name: str
    is_group: bool
    sums: list[TreeSum]
    own: Annotated[TreeSum, Meta(description="The account `name` alone, or null")] | None = None
    closed: bool = False
    frozen: Annotated[str, Meta(description="debits, all or null")] | None = None


class TreePage(Shape, frozen=True, kw_only=True):
    """Rows as of block `read_index`. Pass `next` as `after` until `next` is null.

    While the node computes the sums, pages have no rows, and `scanned_index` and `scanned_accounts`
    report the progress. `sums` covers all accounts below the prefix, and is null in a flat list.
    """

    rows: list[TreeRow]
    sums: list[TreeSum] | None
    next: str | None
    read_index: Index
    scanned_index: Index
    scanned_accounts: int
    locked: Locked = False
    locked_through: LockedThrough | None = None
