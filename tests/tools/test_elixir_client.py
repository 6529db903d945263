"""Runs the Elixir client's tests with real nodes, and follows docs/elixir.md in a new project."""

import asyncio
import json
import os
import re
import shutil
import signal
import subprocess
from random import Random

import pytest
import pytest_asyncio

from bitnexus.cluster.new.authority import Authority
from bitnexus.node import VERSION
from tests.cluster.client_faults.generator import OUTCOMES, search_at
from tests.cluster.client_faults.nodes import running_nodes
from tests.cluster.client_faults.progress import hanging_node
from tests.cluster.client_faults.proxy import FAULTS, Proxy
from tests.house_rules import ROOT
from tests.programs import require_program
from tests.stream_server import stream_server
from tests.support.manual import examples

PACKAGE = "tools/client/elixir"
ERL_OPTIONS = "+fnu +sbwt none +sbwtdcpu none +sbwtdio none"
"""File names are UTF-8 in any locale, and idle schedulers leave their cores to the nodes."""
PHOENIX = """
defmodule Phoenix.Controller do
  defmacro __using__(_options), do: quote(do: import(Phoenix.Controller))
  def put_status(conn, status), do: Map.put(conn, :status, status)
  def json(conn, body), do: {conn.status, body}
end
"""
AFTER_THE_GUIDE = """
import ExUnit.Assertions
import_with = fn change -> Shop.OldChain.import!(List.update_at(blocks, 1, change)) end
assert %{type: :conflict} = catch_error(import_with.(&%{&1 | nonce: 1}))
assert catch_error(import_with.(&%{&1 | transactions: []})).message =~ "old-1 of user old-chain"
assert catch_error(import_with.(&%{&1 | previous_hash: "ff"})).message =~ "does not follow"

pay = &ShopWeb.PaymentController.create(%{assigns: %{order: %{id: &1, user_id: 42, total: &2}}}, [])
assert [{201, paid}, {201, paid}] = [pay.(1, "50.00"), pay.(1, "50.00")]
assert {402, %{declined: "insufficient_funds"}} = pay.(2, "50.00")
Application.delete_env(:bitnexus, :ca_file)
assert {503, _} = pay.(3, "1.00")
"""


def run(*command, cwd, **variables):
    """Run a command that must succeed. pytest shows its output after a failure."""
    environment = os.environ | {"ELIXIR_ERL_OPTIONS": ERL_OPTIONS} | variables
    subprocess.run(command, cwd=cwd, env=environment, stdin=subprocess.DEVNULL, check=True)


@pytest.fixture(scope="module")
def repository(tmp_path_factory):
    """A Git repository with a compiled copy of the package, including uncommitted changes."""
    require_program("mix")
    root = tmp_path_factory.mktemp("elixir")
    shutil.copytree(ROOT / PACKAGE, root / PACKAGE, ignore=shutil.ignore_patterns("_build"))
    git = "git", "-c", "user.name=test", "-c", "user.email=test@example.com"
    for arguments in ["init"], ["add", "."], ["commit", "--no-gpg-sign", "--message=test"]:
        run(*git, *arguments, cwd=root)
    run("mix", "compile", "--warnings-as-errors", cwd=root / PACKAGE, MIX_ENV="test")
    return root


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def nodes(repository, tmp_path_factory):
    async with running_nodes(tmp_path_factory.mktemp("nodes")) as running:
        yield running


def urls_of(nodes):
    return [f"https://127.0.0.1:{port}" for port in nodes.ports]


class Control:
    """Injects faults for the ExUnit tests, which send a method's name and receive its result."""

    def __init__(self, nodes, proxy):
        self._nodes, self._proxy = nodes, proxy

    async def serve(self, reader, writer):
        method = getattr(self, (await reader.readline()).decode().strip())
        writer.write(json.dumps(await method()).encode() + b"\n")
        writer.close()

    async def urls_from_leader(self):
        urls = dict(zip(self._nodes.processes, urls_of(self._nodes), strict=True))
        return [urls.pop((await self._nodes.status()).leader), *urls.values()]

    async def kill_leader(self):
        await self._nodes.kill_leader()

    async def freeze_leader(self):
        os.kill(self._nodes.processes[(await self._nodes.status()).leader].pid, signal.SIGSTOP)

    async def drop_responses(self):
        self._proxy.random, self._proxy.faults, self._proxy.rate = Random(0), ["drop_response"], 1

    async def wait_for_50_requests(self):
        self._proxy.gather(50)

    async def count_connections(self):
        return self._proxy.accepted

    async def heal(self):
        self._proxy.faults = ()
        for process in self._nodes.processes.values():
            os.kill(process.pid, signal.SIGCONT)
        await self._nodes.wait_for_all()


def test_the_package_has_the_version_and_the_licence_of_the_ledger():
    assert f'version: "{VERSION}"' in (ROOT / PACKAGE / "mix.exs").read_text()
    assert (ROOT / "LICENSE").read_bytes() == (ROOT / PACKAGE / "LICENSE").read_bytes()


def test_the_package_is_formatted(repository):
    run("mix", "format", "--check-formatted", cwd=repository / PACKAGE)


def driver_of(package):
    options = "--erl", ERL_OPTIONS, "-pa", package / "_build/test/lib/bitnexus/ebin"
    return ["elixir", *options, package / "test/fault_driver_helper.exs"]


@pytest.mark.asyncio(loop_scope="module")
async def test_the_fault_generator_finds_no_false_answer(repository, nodes):
    driver, profiles = driver_of(repository / PACKAGE), [("swap", "duplicate"), FAULTS]
    outcomes = await search_at(nodes, driver, [0], profiles=profiles, kills=False, progress=())
    assert outcomes["posted"]


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(1, 4))
@pytest.mark.asyncio(loop_scope="module")
async def test_all_rounds_of_the_fault_generator(repository, nodes, seed):
    driver = driver_of(repository / PACKAGE)
    outcomes = await search_at(nodes, driver, [seed], progress=[hanging_node])
    assert set(outcomes) >= OUTCOMES


@pytest.mark.asyncio(loop_scope="module")
async def test_exunit_with_three_nodes(repository, nodes, tmp_path):
    violations, status = [], await nodes.status()
    proxy = Proxy(nodes, report=violations.append, trace=lambda _: None, checks_connections=False)
    (tmp_path / "ca.pem").write_text(Authority.create("other").certificate_pem)
    async with proxy.listening(), stream_server(Control(nodes, proxy).serve) as control:
        setup = {
            "urls": urls_of(nodes),
            "proxy_urls": proxy.urls["http"],
            "control_port": control.sockets[0].getsockname()[1],
            "token": nodes.operator_token,
            "shop_token": nodes.token,
            "ca_file": str(nodes.ca_file),
            "other_ca_file": str(tmp_path / "ca.pem"),
            "cluster_id": status.cluster_id,
            "incarnation": status.incarnation,
        }
        command = "mix", "test", "--warnings-as-errors", "--include", "cluster"
        await asyncio.to_thread(run, *command, cwd=repository / PACKAGE, SETUP=json.dumps(setup))
    assert [] == violations


def test_the_guide_works_in_a_project_that_installs_from_git(repository, nodes, tmp_path):
    dependency, config, *programs = examples("elixir.md", "elixir")
    run("mix", "new", ".", "--app", "shop", cwd=tmp_path)
    project, dependency = tmp_path / "mix.exs", dependency.replace("URL", repository.as_uri())
    project.write_text(re.sub(r"# \{:dep_from_git.*", dependency, project.read_text()))
    cluster = f'urls: {json.dumps(urls_of(nodes))}, ca_file: "{nodes.ca_file}"'
    config, replaced = re.subn(r"urls: \[.*\]", cluster, config)
    assert 1 == replaced
    (tmp_path / "config").mkdir()
    (tmp_path / "config/runtime.exs").write_text(config)
    (tmp_path / "lib/phoenix.ex").write_text(PHOENIX)
    (tmp_path / "guide.exs").write_text("\n".join([*programs, AFTER_THE_GUIDE]))
    run("mix", "deps.get", cwd=tmp_path)
    run("mix", "run", "guide.exs", cwd=tmp_path, BITNEXUS_TOKEN=nodes.operator_token)
