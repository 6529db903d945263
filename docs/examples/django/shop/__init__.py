"""A Django shop that keeps its orders in SQL and its money in BitNexus Ledger."""
