"""Writes the books in the formats that accountants open: CSV, .xlsx and hledger's journal."""
