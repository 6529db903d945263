"""Runs the steps of an import: compares a table with the ledger, and records its new rows.

`table_import` decides which rows are new. `transfer_import` also checks the accounts and their
balances, and records the money. `report` prints the previews, the invalid rows and the summary.
"""
