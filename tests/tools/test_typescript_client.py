"""Builds the TypeScript client, runs its tests, and follows docs/typescript.md with its tarball.

NODE_PATH must name a directory with the npm packages that .ci/run installs. Without them, the tests
are skipped, or fail in CI.
"""

import asyncio
import json
import os
import re
import shutil
import sys
from pathlib import Path
from random import Random

import pytest
import pytest_asyncio

from bitnexus import Ledger, id_to_uuid
from bitnexus.cluster.new.authority import Authority
from bitnexus.node import VERSION
from bitnexus.node.api.http.credentials import Credentials
from bitnexus.node.api.http.server import HttpServer
from bitnexus.node.config import NodeConfig
from tests.cluster.client_faults.generator import ViolationError, search_at
from tests.cluster.client_faults.nodes import running_nodes
from tests.house_rules import ROOT
from tests.node.books_stage import served_books
from tests.programs import require_npm_packages, require_program
from tools.packages import cluster

PACKAGE = Path("tools/client/typescript")
GUIDE = (ROOT / "docs/typescript.md").read_text(encoding="utf-8")
TO_UUIDS = """
const { idToUuid } = require("bitnexus-ledger-client");
const convert = (id) => { try { return idToUuid(id); } catch (error) { return error.name; } };
console.log(JSON.stringify(require("./ids.json").map(convert)));
"""
FOLLOW = """
import { Ledger } from "bitnexus-ledger-client";
const { from, ...options } = JSON.parse(process.argv[1]);
for await (const block of new Ledger(options).events({ from })) {
  for (const { memo } of block.transfers) console.log(memo);
}
"""


async def run(*command, cwd, **variables):
    process = await asyncio.create_subprocess_exec(
        *command,
        cwd=cwd,
        limit=1 << 20,
        env=os.environ | variables,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output = ""
    try:
        async for line in process.stdout:
            print(line.decode(), end="")  # noqa: T201 - pytest shows it, also after a timeout
            output += line.decode()
        await process.wait()
    finally:
        if process.returncode is None:
            process.kill()
    assert 0 == process.returncode, output
    return output


def copy_package(target):
    ignored = shutil.ignore_patterns("node_modules", "dist", "*.tgz")
    return shutil.copytree(ROOT / PACKAGE, target, ignore=ignored)


@pytest.fixture(scope="module")
def built(tmp_path_factory):
    """A copy of the package, with the client and its tests compiled."""
    modules = require_npm_packages("typescript", "@types/node", "standardwebhooks")
    package = copy_package(tmp_path_factory.mktemp("typescript") / "package")
    (package / "node_modules").symlink_to(modules)
    for project in (".", "test"):
        asyncio.run(run(modules / ".bin/tsc", "--strict", "--project", project, cwd=package))
    return package


def test_the_package_has_the_version_of_the_ledger():
    assert VERSION == json.loads((ROOT / PACKAGE / "package.json").read_text())["version"]


@pytest.mark.asyncio
async def test_client_with_scripted_servers(built):
    await run("node", "test/dist/mock.test.js", cwd=built)


@pytest.mark.cluster
@pytest.mark.asyncio
async def test_client_with_a_real_cluster(built, tmp_path):
    authority = Authority.create("test")
    (tmp_path / "tls.pem").write_text(authority.certify("node1", "127.0.0.1"))
    files = {"access_file": Path("access.toml"), "tls_certificate": Path("tls.pem")}
    async with served_books(tmp_path) as books:
        credentials = Credentials(NodeConfig(data_dir=tmp_path, name="node1", http_port=0, **files))
        secure = HttpServer(books.node, "127.0.0.1", 0, credentials=credentials)
        await secure.start()
        setup = {"url": str(books.http.base_url.join("/")), "tls_url": secure.url}
        setup |= {"ca": authority.certificate_pem, "tokens": books.tokens}
        setup["bitnexus"] = str(Path(sys.executable).with_name("bitnexus"))
        try:
            await run("node", "test/dist/cluster.test.js", cwd=built, SETUP=json.dumps(setup))
        finally:
            await secure.stop()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def nodes(built, tmp_path_factory):
    async with running_nodes(tmp_path_factory.mktemp("nodes")) as running:
        yield running


@pytest.mark.cluster
@pytest.mark.asyncio(loop_scope="module")
async def test_the_event_stream_survives_the_death_of_its_node(built, nodes):
    options = {"urls": [f"https://127.0.0.1:{port}" for port in nodes.ports], "token": nodes.token}
    options["from"] = (await nodes.ledger.account("bank")).read_index + 1
    follower = await asyncio.create_subprocess_exec(
        *("node", "--input-type=module", "--eval", FOLLOW, json.dumps(options)),
        cwd=built,
        env=os.environ | {"NODE_EXTRA_CA_CERTS": str(nodes.ca_file)},
        stdout=asyncio.subprocess.PIPE,
    )

    async def pay_and_receive(memo):
        await nodes.ledger.transfer("bank", "shop:a0", "1.00", "EUR", memo=memo)
        assert f"{memo}\n".encode() == await follower.stdout.readline()

    try:
        await pay_and_receive("first")
        for name, process in list(nodes.processes.items())[:2]:
            await process.kill()
            await pay_and_receive(f"without {name}")
            await process.start()
            await nodes.wait_for_all()
    finally:
        follower.kill()
        await follower.wait()


def thorough(*values):
    return pytest.param(*values, marks=pytest.mark.thorough)


@pytest.mark.cluster
@pytest.mark.parametrize("seed", [0, *map(thorough, range(1, 8))])
@pytest.mark.asyncio(loop_scope="module")
async def test_the_fault_generator_finds_no_false_answer(built, nodes, seed):
    outcomes = await search_at(nodes, ["node", str(built / "test/dist/driver.js")], [seed])
    assert {"posted", "declined", "conflict", "rejected", "unknown", "found"} <= set(outcomes)


@pytest.mark.cluster
@pytest.mark.parametrize(
    ("file", "code", "defect", "faults", "violation"),
    [
        (
            "ledger",
            "= !call.mayBeRecorded",
            "= true",
            ("drop_response", "narrow_token"),
            "a recorded",
        ),
        thorough("nodes", "endpoint.discard(exchange)", "0", ("swap",), "after a swapped response"),
        thorough("problems", "if (!isMatch)", "if (false)", ("swap",), "swapped|reported|returned"),
        thorough("http", "this.#agent.freeSockets", "{}", None, "forgotten connections"),
    ],
    ids=["always-definite", "connection-kept", "response-unchecked", "idle-connections-kept"],
)
@pytest.mark.asyncio(loop_scope="module")
async def test_the_fault_generator_finds_a_planted_defect(
    built, nodes, tmp_path, file, code, defect, faults, violation
):
    package = shutil.copytree(built, tmp_path / "planted", symlinks=True)
    source = package / "dist" / f"{file}.js"
    assert 1 == source.read_text().count(code)
    source.write_text(source.read_text().replace(code, defect))
    driver, profiles = (
        ["node", str(package / "test/dist/driver.js")],
        [faults] * 5 if faults else [],
    )
    with pytest.raises(ViolationError, match=violation):
        await search_at(nodes, driver, range(10), profiles=profiles, kills=False)


def unusual_ids():
    """Yield texts near the spellings that a node reads as a UUID."""
    yield from ("", "order-17", "é", "e\u0301", "\ud800", "🙂" * 64, "x" * 257, "\0")
    random = Random(1)
    pieces = [*"-{}_+ \t\x1c\x85\u2003\ufeffgF", "0x", "0X", "urn:", "uuid:", "URN:"]
    for _ in range(5000):
        text = random.randbytes(16).hex()
        for _ in range(random.randrange(4)):
            at, piece = (
                random.choice([0, 0, 2, 30, 31, random.randrange(32)]),
                random.choice(pieces),
            )
            text = text[:at] + piece + text[at + random.choice([0, len(piece)]) :]
        yield text


def uuid_or_error(text):
    try:
        return str(id_to_uuid(text))
    except ValueError:
        return "InvalidContentError"


@pytest.mark.asyncio
async def test_text_ids_have_the_same_uuids_as_in_python(built):
    ids = list(unusual_ids())
    (built / "ids.json").write_text(json.dumps(ids))
    (built / "ids.js").write_text(TO_UUIDS)
    uuids = json.loads(await run("node", "ids.js", cwd=built))
    assert [] == [one for one, uuid in zip(ids, uuids, strict=True) if uuid != uuid_or_error(one)]


@pytest.mark.cluster
@pytest.mark.asyncio
async def test_the_guide_runs_from_the_tarball_in_an_empty_project(tmp_path):
    require_npm_packages("typescript", "@types/node", "standardwebhooks")  # npm has cached them
    require_program("npm")
    pack, install, start = re.findall(r"(?s)```sh\n(.*?)```", GUIDE)
    program = "".join(re.findall(r"(?s)```ts\n(.*?)```", GUIDE))
    package, project = copy_package(tmp_path / PACKAGE), tmp_path / "project"
    npm = {"npm_config_prefer_offline": "true", "npm_config_audit": "false"}
    await run("bash", "-ec", pack, cwd=tmp_path, **npm)
    project.mkdir()
    (project / "package.json").write_text("{}")
    shutil.copy(*package.glob("*.tgz"), project)
    await run("bash", "-ec", install, cwd=project, **npm)
    async with served_books(tmp_path) as books:
        url = str(books.http.base_url.join("/"))
        (project / "shop.mts").write_text(re.sub(r"http://127.0.0.1:800\d", url, program))
        token = books.tokens["admin"]
        output = await run("bash", "-ec", start, cwd=project, BITNEXUS_TOKEN=token, **npm)
    expected = re.findall(r"console\.log\(.*; // (.*)", program)
    assert expected == output.splitlines()[-len(expected) :]


@pytest.mark.cluster
@pytest.mark.asyncio
async def test_the_example_of_the_readme(built, tmp_path):
    (program,) = re.findall(r"(?s)```ts\n(.*?)```", (ROOT / "README.md").read_text("utf-8"))
    with cluster(Path(sys.executable).parent, tmp_path, "--nodes=1", "--postgres=none") as ready:
        url = ready["nodes"][0]["http"]
        with Ledger(url) as ledger:
            ledger.open_account("ada", currency="EUR", floor=None)
            ledger.open_account("shop", currency="EUR")
        (built / "readme.mts").write_text(program.replace("http://127.0.0.1:8001", url))
        tsc = built / "node_modules/.bin/tsc"
        await run(
            tsc, "--strict", "--skipLibCheck", "--module", "nodenext", "readme.mts", cwd=built
        )
        output = await run("node", "readme.mjs", cwd=built)
    assert re.findall(r"; // (.*)", program) == output.splitlines()
