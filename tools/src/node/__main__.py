"""The pre-0.2 entry point `python -m node`, now `python -m bitnexus.node`."""

import sys

from bitnexus.node.__main__ import main
from bitnexus.old_names import warn_of_program

if __name__ == "__main__":
    warn_of_program("node")
    sys.exit(main())
