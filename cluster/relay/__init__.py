"""`bitnexus relay`: posts the ledger's transfers and account changes to a URL as webhooks."""
