"""The pre-0.2 name of `bitnexus.cluster.chaos.pytest_plugin`.

This is a separate module instead of an alias, because pytest rejects one plugin under two names.
"""

import warnings

pytest_plugins = ["bitnexus.cluster.chaos.pytest_plugin"]

warnings.warn(f"{__name__} is {pytest_plugins[0]} now", DeprecationWarning, stacklevel=2)
