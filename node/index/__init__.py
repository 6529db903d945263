"""The index process, which also scrubs the chain, and the node's handle to that process."""
