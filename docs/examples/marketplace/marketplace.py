"""A marketplace that keeps its orders in SQL and its money in BitNexus Ledger."""

import logging
import sqlite3
from decimal import Decimal
from typing import Any, assert_never

import msgspec

from bitnexus import ConflictError, DeclinedError, InvalidContentError, Ledger, split

SCHEMA = """
CREATE TABLE IF NOT EXISTS requests (id TEXT PRIMARY KEY, body BLOB NOT NULL, outcome TEXT);
CREATE INDEX IF NOT EXISTS pending ON requests (outcome) WHERE outcome IS NULL;
CREATE TABLE IF NOT EXISTS orders (
    id TEXT PRIMARY KEY, seller INT, price TEXT, status TEXT, hold TEXT UNIQUE
);
CREATE TABLE IF NOT EXISTS refunds (id TEXT PRIMARY KEY, order_id TEXT, amount TEXT);
CREATE TABLE IF NOT EXISTS payouts (id TEXT PRIMARY KEY, seller INT, amount TEXT);
"""
DAY_S = 86_400
log = logging.getLogger(__name__)
type Statement = tuple[str, tuple[object, ...]]


class Deposit(msgspec.Struct, tag="deposit"):
    """The bank has received money from a customer."""

    customer: int
    amount: Decimal


class Order(msgspec.Struct, tag="order"):
    """A customer places an order. The request's id becomes the order's id."""

    customer: int
    seller: int
    price: Decimal


class Ship(msgspec.Struct, tag="ship"):
    """The seller has shipped an order."""

    order: str


class Refund(msgspec.Struct, tag="refund"):
    """The seller returns a part of an order's price."""

    order: str
    amount: Decimal


class Chargeback(msgspec.Struct, tag="chargeback"):
    """The card network has taken back the money of a sale."""

    order: str
    amount: Decimal


class Payout(msgspec.Struct, tag="payout"):
    """A seller receives all that is available."""

    seller: int


Request = Deposit | Order | Ship | Refund | Chargeback | Payout


class Marketplace:
    """Applies each request exactly once to both the ledger and the database."""

    def __init__(self, ledger: Ledger, database: str) -> None:
        self.ledger, self.db = ledger, sqlite3.connect(database)
        self.db.executescript(SCHEMA)

    def handle(self, request_id: str, request: Request) -> str:
        """Return "ok" or the reason for a failure. A stored request keeps its first outcome."""
        try:  # Check first, because a concurrent retry may send any stored request to the ledger.
            if isinstance(request, Ship | Refund | Chargeback):
                _, _, status = self._order(request.order)
                if not isinstance(request, Ship) and status != "shipped":
                    return f"invalid: order {request.order!r} is not shipped"
        except OrderError as error:
            return f"invalid: {error}"
        body = msgspec.json.encode(request)
        with self.db:  # 1. Store the request.
            self.db.execute(
                "INSERT OR IGNORE INTO requests VALUES (?, ?, NULL)", (request_id, body)
            )
        query = "SELECT body, outcome FROM requests WHERE id = ?"
        stored, outcome = self.db.execute(query, (request_id,)).fetchone()
        if stored != body:
            return "id_reused"
        if outcome is not None:
            return str(outcome)
        change = None
        try:  # 2. Move the money. The ledger returns the first result if this step is repeated.
            outcome, change = "ok", self._move_money(request_id, request)
        except DeclinedError as error:
            outcome = error.reason
        except InvalidContentError as error:
            outcome = f"invalid: {error}"
        with self.db:  # 3. Store the outcome and its effect in one transaction.
            update = "UPDATE requests SET outcome = ? WHERE id = ? AND outcome IS NULL"
            if self.db.execute(update, (outcome, request_id)).rowcount and change:
                self.db.execute(*change)
        return str(outcome)

    def recover(self) -> None:
        """Complete the requests that a crash or an outage has interrupted."""
        query = "SELECT id, body FROM requests WHERE outcome IS NULL ORDER BY rowid"
        for request_id, body in self.db.execute(query).fetchall():
            try:
                self.handle(request_id, msgspec.json.decode(body, type=Request))
            except ConflictError:
                log.exception("request %r stays pending", request_id)

    def on_webhook(self, event: dict[str, Any]) -> None:
        """Cancel an order whose authorisation has expired. A repeated event changes nothing."""
        if event["type"] == "transfer.expired":
            self.recover()  # the order's row is missing if its request was interrupted
            with self.db:
                update = "UPDATE orders SET status = 'expired' WHERE hold = ?"
                self.db.execute(update, (event["data"]["original"],))

    def _move_money(self, name: str, request: Request) -> Statement | None:
        """Make one ledger write, and return the SQL statement that records its effect."""
        match request:
            case Deposit(customer, amount):
                wallet = f"market:customer:{customer}"
                self.ledger.transfer("market:bank", wallet, amount, "EUR", id=f"market:in:{name}")
                return None
            case Order():
                return self._authorise(name, request)
            case Ship(order):
                return self._ship(order)
            case Refund(order, amount):
                payment = f"market:sale:{order}"
                self.ledger.reverse(payment, amount=amount, id=f"market:refund:{name}")
                return "INSERT INTO refunds VALUES (?, ?, ?)", (name, order, str(amount))
            case Chargeback(order, amount):
                self._charge_back(name, order, amount)
                return None
            case Payout(seller):
                return self._pay_out(name, seller)
            case _:
                assert_never(request)

    def _authorise(self, name: str, order: Order) -> Statement:
        wallet, seller = f"market:customer:{order.customer}", f"market:seller:{order.seller}"
        with self.ledger.atomic() as group:
            group.transfer(f"{wallet}:limit", "market:limits", order.price, "EUR", hold_s=DAY_S)
            group.transfer(
                [wallet, "market:cards"],
                seller,
                order.price,
                "EUR",
                hold_s=7 * DAY_S,
                reference=name,
                id=f"market:order:{name}",
            )
        row = (name, order.seller, str(order.price), str(group.results[1].id))
        return "INSERT INTO orders VALUES (?, ?, ?, 'authorised', ?)", row

    def _ship(self, order: str) -> Statement:
        seller, price, _ = self._order(order)
        _, fee = split(price, [95, 5], 2)
        with self.ledger.atomic() as group:
            group.capture(f"market:order:{order}", id=f"market:sale:{order}")
            if fee:
                group.transfer(f"market:seller:{seller}", "fees", fee, "EUR", reference=order)
        return "UPDATE orders SET status = 'shipped' WHERE id = ?", (order,)

    def _charge_back(self, name: str, order: str, amount: Decimal) -> None:
        seller = f"market:seller:{self._order(order)[0]}"
        to_card = [(seller, amount.copy_negate(), "EUR"), ("market:cards", amount, "EUR")]
        sale = f"market:sale:{order}"
        self.ledger.reverse(sale, postings=to_card, force=True, id=f"market:cb:{name}")

    def _pay_out(self, name: str, seller: int) -> Statement | None:
        route = f"market:seller:{seller}", "market:bank"
        payout = self.ledger.transfer(
            *route, currency="EUR", up_to="all", at_least=0, id=f"market:payout:{name}"
        )
        if not (moved := payout.postings):
            return None
        return "INSERT INTO payouts VALUES (?, ?, ?)", (name, seller, str(moved[-1].amount))

    def _order(self, order: str) -> tuple[int, Decimal, str]:
        query = "SELECT seller, price, status FROM orders WHERE id = ?"
        if (row := self.db.execute(query, (order,)).fetchone()) is None:
            raise OrderError(f"order {order!r} does not exist")
        return row[0], Decimal(row[1]), row[2]


class OrderError(Exception):
    """A request names an order that does not exist."""
