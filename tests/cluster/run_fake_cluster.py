"""Runs `bitnexus up` with `fake_node.py` in place of the nodes, and reports as JSON lines.

Usage: `run_fake_cluster.py DATA_DIR [--stop-deadline-s SECONDS] [--for-people]`.
"""

import argparse
import asyncio
import sys
from pathlib import Path

from bitnexus.cluster.cli.start.up import Reporter, run_up
from bitnexus.cluster.errors import ClusterError
from bitnexus.cluster.local.directory import FREE_PORT, Shape
from bitnexus.cluster.local.supervisor import ClusterOptions

FAKE_NODE = Path(__file__).with_name("fake_node.py")


def main():
    """Run until a signal comes."""
    parser = argparse.ArgumentParser()
    parser.add_argument("data_dir", type=Path)
    parser.add_argument("--stop-deadline-s", type=float, default=10.0)
    parser.add_argument("--for-people", action="store_true")
    arguments = parser.parse_args()
    options = ClusterOptions(
        data_dir=arguments.data_dir,
        shape=Shape(http_port=FREE_PORT),
        stop_deadline_s=arguments.stop_deadline_s,
        command=lambda folder: (sys.executable, "-I", "-S", str(FAKE_NODE), str(folder)),
    )
    reporter = Reporter(sys.stdout, as_json=not arguments.for_people)
    try:
        return asyncio.run(run_up(options, reporter))
    except ClusterError as error:
        sys.stderr.write(f"{error}\n")
        return error.code


if __name__ == "__main__":
    sys.exit(main())
