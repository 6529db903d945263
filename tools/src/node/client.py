"""The pre-0.2 name of `bitnexus.node.client.ledger`."""

from bitnexus.old_names import lead

lead(__name__, "bitnexus.node.client.ledger")
