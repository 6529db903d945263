"""The rights that each route must require, stated independently of the product's route table.

A route that is not listed is either a read that needs `read` and accepts scoped tokens, or a change
of the cluster that needs `administer`. A new route of these two kinds needs no entry.
"""

from bitnexus.node.protocol.rights import Right

PUBLIC = {
    *("readClusterHistory", "readLive", "readReady", "readOpenApi"),
    *("readChecker", "readExplorer", "readExplorerFile"),
}
"""These routes need no token."""
_NOT_SCOPED = {"listBlocks", "readBlock", "readMetrics", "listTokens"}
_RIGHTS = {
    **dict.fromkeys([*PUBLIC, "readAccess", "readCluster", "listMembers"], " ".join(Right)),
    **dict.fromkeys(["recordTransactions", "recordBatch"], "record"),
    **dict.fromkeys(["transfer", "transferBatch", "reverseTransfer"], "pay transfer"),
    **dict.fromkeys(["captureHold", "voidHold", "increaseHold"], "pay transfer"),
    "openAccount": "pay manage transfer",
    "recordOperations": "pay manage transfer lock",
    "updateAccount": "manage transfer",
    "listTokens": "read administer",
    "lockPeriod": "manage lock",
    "findReceipt": "read record pay manage transfer",
}


def rights_of(route):
    """Return the rights of which a token needs one. A request's body can need further rights."""
    names = _RIGHTS.get(route.operation_id, "read" if route.method == "GET" else "administer")
    return set(map(Right, names.split()))


def accepts_scoped_tokens(route):
    return route.operation_id not in _NOT_SCOPED and rights_of(route) != {Right.ADMINISTER}
