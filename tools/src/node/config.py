"""The pre-0.2 name of `bitnexus.node.config`."""

from bitnexus.old_names import lead

lead(__name__, "bitnexus.node.config")
