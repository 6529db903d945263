"""One real node, and a fixture for each interface to it."""

import json
import os
import shutil
import subprocess
from types import SimpleNamespace

import httpx
import pytest

from bitnexus import Ledger
from bitnexus.testing import MemoryLedger
from tests.cluster.money import interfaces
from tests.house_rules import ROOT
from tests.node.access_stage import bearer
from tests.node.token_stage import token_cluster
from tests.programs import require_program
from tests.support.loop_thread import LoopThread
from tests.tools.typescript_package import build_once


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with LoopThread() as thread:
        cluster = thread.enter(token_cluster(tmp_path_factory.mktemp("money"), 1))
        url, token = cluster.servers[0].url, cluster.secrets["admin"]
        options = {"headers": bearer(token), "timeout": 60, "trust_env": False}
        with (
            Ledger(url, token=token) as ledger,
            httpx.Client(base_url=f"{url}/api/v1/ledger/", **options) as http,
        ):
            node = cluster.nodes[0]
            yield SimpleNamespace(
                thread=thread, node=node, url=url, token=token, ledger=ledger, http=http
            )


@pytest.fixture
def via(request, site):
    """The interface that an indirect parameter names."""
    if request.param in {"batch", "group", "groups"}:
        return interfaces.Listed(site, request.param)
    return request.getfixturevalue(request.param)


@pytest.fixture
def http(site):
    return interfaces.Http(site)


@pytest.fixture
def command(site):
    return interfaces.Command(site)


@pytest.fixture
def python(site):
    return interfaces.Python(site, site.ledger)


@pytest.fixture
def embedded(site):
    return interfaces.Python(site, site.node)


@pytest.fixture
def memory():
    with MemoryLedger() as ledger:
        yield interfaces.Python(SimpleNamespace(ledger=ledger), ledger)


@pytest.fixture(scope="module")
def typescript(site, tmp_path_factory):
    package = build_once(tmp_path_factory.getbasetemp() / "typescript")
    options = json.dumps({"urls": [site.url], "token": site.token})
    program = "node", "--input-type=module", "--eval", interfaces.TYPESCRIPT, options
    with interfaces.driver(*program, cwd=package) as process:
        yield interfaces.TypeScript(site, process)


@pytest.fixture(scope="session")
def mix(tmp_path_factory):
    """The arguments of `Popen` for a compiled copy of the Elixir client."""
    require_program("mix")
    package = tmp_path_factory.mktemp("elixir") / "package"
    source = ROOT / "tools/client/elixir/bitnexus_ledger"
    shutil.copytree(source, package, ignore=shutil.ignore_patterns("_build"))
    variables = {"ELIXIR_ERL_OPTIONS": "+fnu +sbwt none +sbwtdcpu none +sbwtdio none"}
    variables |= {"ERL_COMPILER_OPTIONS": "no_ssa_opt", "HEX_OFFLINE": "1"}
    options = {"cwd": package, "env": os.environ | variables}
    subprocess.run([require_program("mix"), "compile"], check=True, **options)
    return options


@pytest.fixture(scope="module")
def elixir(site, mix):
    program = "mix", "run", "--no-compile", "--eval", interfaces.ELIXIR, "--", site.url, site.token
    with interfaces.driver(*program, **mix) as process:
        yield interfaces.Elixir(site, process)
