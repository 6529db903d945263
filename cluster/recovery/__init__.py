"""Forced recovery of a node or of a lost cluster, from all copies of its chain."""
