"""Storage for one node's chain: blocks, hard state and the history tree."""
