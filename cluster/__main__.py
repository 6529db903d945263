"""Runs the `bitnexus` command as `python -m bitnexus.cluster`."""

from bitnexus.cluster.cli.main import main

if __name__ == "__main__":
    main()
