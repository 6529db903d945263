"""The pre-0.2 name of `bitnexus.node.runtime.node`."""

from bitnexus.old_names import lead

lead(__name__, "bitnexus.node.runtime.node")
