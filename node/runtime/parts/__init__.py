"""The groups of a node's parts, which `node.runtime.components` builds in order."""
