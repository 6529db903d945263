"""Compares a bank statement with an account, without writing to the ledger.

`items` reads both sides, `references` finds references in the bank's text, and `matcher` matches
lines with entries. `opening` explains a difference between the opening balances, and `report`
classifies the result. `duplicates` uses the same matcher to protect an import.
"""
