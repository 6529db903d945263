"""Opens and freezes the marketplace's accounts. Its token has only the `manage` right."""

from bitnexus import Ledger


def open_books(ledger: Ledger) -> None:
    """Open the accounts of the marketplace. Money enters and leaves through the first two."""
    ledger.open_account("market:bank", currency="EUR", floor=None)
    ledger.open_account("market:cards", currency="EUR", floor=None)
    ledger.open_account("market:limits", currency="EUR")
    ledger.open_account("fees", currency="EUR")


def add_customer(ledger: Ledger, customer: int, daily_limit: int = 500) -> None:
    """Open a wallet, and the account whose floor limits the orders of any 24 hours."""
    ledger.open_account(f"market:customer:{customer}", currency="EUR")
    ledger.open_account(f"market:customer:{customer}:limit", currency="EUR", floor=-daily_limit)


def add_seller(ledger: Ledger, seller: int) -> None:
    """Open an account for earnings."""
    ledger.open_account(f"market:seller:{seller}", currency="EUR")


def freeze_customer(ledger: Ledger, customer: int, *, frozen: bool = True) -> None:
    """Stop or allow new orders. Deposits, refunds and authorised orders are not affected."""
    ledger.update_account(f"market:customer:{customer}", frozen="debits" if frozen else None)
