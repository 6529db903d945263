"""Reads transactions from JSON, CSV and workbook files, and finds out which are already recorded.

`formats` opens a file. JSON becomes transactions in `entries`, with ids from `series`, and
`recorded` looks those ids up. A table becomes typed records in `tables`. `staging` derives their
ids, `matching` compares them with the ledger, and `legacy` recognizes the imports of version 0.2.
`preview` summarizes both kinds of file. `statements` reads the formats of banks as tables, and
`undo` finds the transfers of an import.

A table takes three steps. `grid` reads its cells. `layout` interprets them, with `columns` and
`inference`. `checking` compares the amounts with the balances, and `explanations` finds the cause
of a difference. `doubts` and `currency_check` find the questions, and `questions` collects them.
`reconciliation` checks a statement against its account, and `former` recognizes rows that were
recorded under another reading. `selection` filters the rows of one account and one currency.

For transfers, `accounts` checks the rows against their accounts, `transfer_matching` finds the rows
that are recorded, and `transfer_recording` records the others. `writers` recognizes the entries
from another account's statement.
"""
