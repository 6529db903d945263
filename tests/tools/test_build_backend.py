"""The content of each distribution. `./tools/dev check packages` builds and installs them."""

import ast
import importlib
import re
import sys
import tomllib
from pathlib import Path

CLIENT = Path(__file__).resolve().parents[2] / "tools" / "client"
MODULES = {"PyNaCl": "nacl", "pyzmq": "zmq"}
"""Libraries whose import name differs from their distribution name."""


def test_client_has_what_it_imports_and_nothing_of_a_node(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(CLIENT)
    backend = importlib.import_module("build_backend")
    backend.copy_package(tmp_path)
    files = backend.client_files(tmp_path)

    names = {path.relative_to(tmp_path).as_posix() for path in files}
    assert {"bitnexus/__init__.py", "bitnexus/py.typed", "node/client.py"} <= names
    of_nodes = {
        "bitnexus/node/runtime/node.py",
        "bitnexus/storage/chain/store.py",
        "node/server.py",
    }
    assert not of_nodes & names

    project = tomllib.loads((CLIENT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    required = [re.match(r"[\w-]+", each)[0] for each in project["dependencies"]]
    imported = {
        module.partition(".")[0]
        for path in files
        if path.suffix == ".py"
        for module in backend.imported(ast.parse(path.read_text(encoding="utf-8")))
    }
    allowed = {MODULES.get(name, name) for name in required} | {"bitnexus"}
    assert imported - sys.stdlib_module_names <= allowed


def test_client_keeps_its_released_files_that_it_no_longer_imports(tmp_path, monkeypatch):
    """Otherwise an upgrade of the client would delete files that the new ledger has installed."""
    monkeypatch.syspath_prepend(CLIENT)
    backend = importlib.import_module("build_backend")
    (tmp_path / "bitnexus" / "node").mkdir(parents=True)
    for name in ("__init__.py", "node/identity.py", "node/bootstrap.py"):
        (tmp_path / "bitnexus" / name).touch()
    files = backend.client_files(tmp_path)
    assert tmp_path / "bitnexus/node/identity.py" in files
    assert tmp_path / "bitnexus/node/bootstrap.py" not in files


def test_ledger_requires_the_libraries_of_the_client_but_not_the_client():
    ledger, client = (
        tomllib.loads((folder / "pyproject.toml").read_text(encoding="utf-8"))["project"]
        for folder in (CLIENT.parents[1], CLIENT)
    )
    assert set(client["dependencies"]) <= set(ledger["dependencies"])
    assert not [each for each in ledger["dependencies"] if client["name"] in each]
