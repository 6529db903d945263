"""Repairs a damaged chain store before the node joins the cluster."""
