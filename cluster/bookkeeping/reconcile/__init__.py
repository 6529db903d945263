"""Compares a bank statement with an account, without writing to the ledger.

`items` reads both sides, and `previous` adds the open items of the last report. Without that
report, `opening` infers them from the opening balances. `references` finds references in the bank's
text, and `matcher` matches lines with entries. `candidates` turns doubtful matches into questions,
`decisions` reads a person's answers, and `report` classifies the result. `duplicates` uses the same
matcher to protect an import.
"""
