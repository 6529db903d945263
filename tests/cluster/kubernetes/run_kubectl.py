"""Imitates `kubectl exec` and `kubectl logs`, which need a kubelet, and runs kubectl otherwise.

Usage: run_kubectl.py KUBECTL PODS_DIRECTORY ARGUMENT...
"""

import argparse
import json
import os
import re
import subprocess
import sys
from pathlib import Path


def relocated(text, mounts):
    """Replace the mount points in `text` with their directories."""
    return re.sub(rf"(?<![\w/])({'|'.join(mounts)})\b", lambda found: mounts[found[1]], text)


def main(kubectl, pods, *words):
    end = words.index("--") if "--" in words else len(words)
    if {"exec", "logs"}.isdisjoint(words[:end]):
        os.execv(kubectl, [kubectl, *words])  # noqa: S606 - the real kubectl
    parser = argparse.ArgumentParser(prog="kubectl", allow_abbrev=False)
    for names in ("verb", "pod", "--namespace -n", "--context", "--container -c", "--tail"):
        parser.add_argument(*names.split())
    parser.add_argument("--stdin", "-i", action="store_true")
    options = parser.parse_args(words[:end])
    view = [kubectl, "config", "view", "--minify", "--output=jsonpath={..namespace}"]
    namespace = options.namespace or subprocess.check_output(view, text=True) or "default"
    root, name = Path(pods, namespace, options.pod), options.container or "node"
    try:
        if options.verb == "logs":
            lines = (root / f"{name}.log").read_text().splitlines(keepends=True)
            sys.stdout.writelines(lines[-int(options.tail or 0) :])
            return
        container = json.loads((root / "container.json").read_text())
    except FileNotFoundError:
        container = {}
    if container.get("name") != name:
        sys.exit(f'error: unable to upgrade connection: container not found ("{name}")')
    if not options.stdin:
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    command = container["prefix"] + [
        relocated(one, container["mounts"]) for one in words[end + 1 :]
    ]
    os.chdir(root)
    os.execvpe(command[0], command, container["env"])  # noqa: S606 - the test's own command


if __name__ == "__main__":
    main(*sys.argv[1:])
