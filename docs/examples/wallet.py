"""A wallet on BitNexus Ledger. Every write has an idempotency key, so it is safe to repeat."""

from decimal import Decimal

from bitnexus import Ledger, Transfer

FEE = Decimal("0.30")


class Wallet:
    """One customer's money. The default floor of zero prevents an overdraft."""

    def __init__(self, ledger: Ledger, name: str) -> None:
        self.ledger, self.name = ledger, name
        ledger.open_account(name, currency="EUR")

    def deposit(self, amount: str, key: str) -> Transfer:
        # A key is scoped to the debited account, and all wallets share the bank.
        return self.ledger.transfer("bank", self.name, amount, "EUR", key=f"{self.name}/{key}")

    def withdraw(self, amount: str, key: str) -> Transfer:
        return self.ledger.transfer(self.name, "bank", amount, "EUR", key=key)

    def pay(self, shop: str, amount: str, key: str) -> Transfer:
        price = Decimal(amount)
        if price <= FEE:
            raise ValueError(f"a payment must exceed the fee of {FEE} EUR")
        postings = [(self.name, -price, "EUR"), (shop, price - FEE, "EUR"), ("fees", FEE, "EUR")]
        return self.ledger.transfer(postings=postings, key=key, reference=key)

    def reserve(self, shop: str, amount: str, key: str) -> Transfer:
        return self.ledger.transfer(self.name, shop, amount, "EUR", key=key, hold_s=3600)

    def settle(self, hold: Transfer, amount: str) -> Transfer:
        return self.ledger.capture(hold.id, amount=amount, key="settle")

    def refund(self, payment: Transfer) -> Transfer:
        return self.ledger.reverse(payment.id, key="refund")

    def statement(self) -> list[str]:
        entries = self.ledger.entries(self.name, newest_first=False)
        return [f"{one.kind:8} {one.amount:>7} {one.balance:>7} {one.held:>6}" for one in entries]


def open_books(ledger: Ledger) -> None:
    """Open the accounts of the service. Money enters and leaves through `bank`."""
    ledger.open_account("bank", currency="EUR", floor=None)
    ledger.open_account("fees", currency="EUR")
