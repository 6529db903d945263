"""Builds the TypeScript client, runs its tests, and follows its guide with its tarball.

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

from bitnexus import id_to_uuid
from bitnexus.cluster.new.authority import Authority
from bitnexus.node import VERSION
from bitnexus.node.api.http.credentials import Credentials
from bitnexus.node.api.http.server import HttpServer
from bitnexus.node.config import NodeConfig
from tests.cluster.client_faults.generator import OUTCOMES, ViolationError, search_at
from tests.cluster.client_faults.nodes import running_nodes
from tests.cluster.client_faults.progress import burst, hanging_node, slow_follower
from tests.house_rules import ROOT
from tests.node.books_stage import served_books
from tests.node.client.failover_scenarios import SCENARIOS
from tests.programs import require_npm_packages, require_program
from tests.support.manual import examples_in, text_of
from tests.support.plain_http import TAKES_TOKEN
from tests.tools.typescript_package import PACKAGE, built, copy_package, run, thorough
from tools.packages import cluster

__all__ = ["built"]

GUIDE = text_of("develop/typescript.md")
APPS_GUIDE = text_of("examples/typescript-apps.md")
NPM = {"npm_config_prefer_offline": "true", "npm_config_audit": "false"}
COMPARE_COPIES = """
const { equal } = require("node:assert/strict");
const [plain, minified] = [require("bitnexus-ledger-client"), require("./minified.cjs")];
const names = Object.keys(plain).filter((name) => name.endsWith("Error"));
for (const name of names) {
  const error = new minified[name]([new Error("cause")]);
  equal(error.name, name);
  for (const other of names) {
    equal(error instanceof plain[other], minified[other].prototype.isPrototypeOf(error), other);
  }
  class Own extends plain[name] {}
  equal(error instanceof Own || null instanceof plain[name], false);
  equal(Object.create(Own.prototype) instanceof Own, true);
}
console.log(names.length);
"""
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


def test_the_package_has_the_version_of_the_ledger():
    assert VERSION == json.loads((ROOT / PACKAGE / "package.json").read_text())["version"]


@pytest.mark.asyncio
async def test_a_token_needs_tls_or_loopback_or_the_variable(built):
    program = """
    import { Ledger } from "bitnexus-ledger-client";
    for (const url of process.argv.slice(1)) {
      new Ledger({ urls: [url] });
      try { console.log(Boolean(new Ledger({ urls: [url], token: "secret" }))); }
      catch (error) { console.log(!error.message.includes("BITNEXUS_INSECURE_HTTP") && error); }
    }
    """
    command = "node", "--input-type=module", "--eval", program, *TAKES_TOKEN
    for value in ("", "1"):
        output = await run(*command, cwd=built, BITNEXUS_INSECURE_HTTP=value)
        expected = [is_allowed or bool(value) for is_allowed in TAKES_TOKEN.values()]
        assert expected == list(map(json.loads, output.split()))


@pytest.mark.asyncio
async def test_client_with_scripted_servers(built):
    await run("node", "test/dist/mock.test.js", cwd=built)


@pytest.mark.asyncio
async def test_client_with_slow_nodes_in_virtual_time(built):
    await run("node", "test/dist/slowness.test.js", cwd=built)


@pytest.fixture(scope="module")
def scenario_results(built):
    table = {name: [one.addresses, one.steps] for name, one in SCENARIOS.items()}
    (built / "scenarios.json").write_text(json.dumps(table))
    asyncio.run(run("node", "test/dist/scenarios.js", "scenarios.json", "results.json", cwd=built))
    return json.loads((built / "results.json").read_text())


@pytest.mark.parametrize("name", SCENARIOS)
def test_failover_scenario(scenario_results, name):
    SCENARIOS[name].check(scenario_results[name])


@pytest.mark.asyncio
async def test_client_with_a_real_cluster(built, tmp_path):
    authority = Authority.create("test")
    (tmp_path / "tls.pem").write_text(authority.certify("node1", "127.0.0.1"))
    files = {"access_file": Path("access.toml"), "tls_certificate": Path("tls.pem")}
    async with served_books(tmp_path, initial_chain_format=5) as books:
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


@pytest.mark.parametrize("seed", [0, *map(thorough, range(1, 8))])
@pytest.mark.asyncio(loop_scope="module")
async def test_the_fault_generator_finds_no_false_answer(built, nodes, seed):
    assert set(await search_at(nodes, driver_of(built), [seed], progress=())) >= OUTCOMES


@pytest.mark.parametrize("seed", [1, *map(thorough, [0, 2, 3])])
@pytest.mark.asyncio(loop_scope="module")
async def test_the_client_makes_progress_after_faults(built, nodes, seed):
    await search_at(nodes, driver_of(built), [seed], profiles=[], kills=False)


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
        thorough(
            "nodes", "(!failure.isFromNode)", "(false)", ("swap",), "after a swapped response"
        ),
        thorough("problems", "if (!isMatch)", "if (false)", ("swap",), "swapped|reported|returned"),
        thorough("http", "this.#agent.freeSockets", "{}", None, "forgotten connections"),
    ],
    ids=["always-definite", "connection-kept", "response-unchecked", "idle-connections-kept"],
)
@pytest.mark.asyncio(loop_scope="module")
async def test_the_fault_generator_finds_a_planted_defect(
    built, nodes, tmp_path, file, code, defect, faults, violation
):
    driver, profiles = plant(built, tmp_path, (file, code, defect)), [faults] * 5 if faults else []
    with pytest.raises(ViolationError, match=violation):
        await search_at(nodes, driver, range(10), profiles=profiles, kills=False, progress=())


ABORT_KEEPS_NODE = "nodes", "tookMs >= Math.max(SLOW_MS, queuedMs)", "false"
NO_ADVICE = "nodes", 'response.headers["bitnexus-prefer"]', '""'
NO_QUEUE = "queue", "this.#free === 0", "false"
TIMED_QUEUE = "http", "keepAlive: true", "keepAlive: true, maxSockets: 64"


@pytest.mark.parametrize(
    ("edits", "kind", "violation"),
    [
        ([ABORT_KEEPS_NODE], hanging_node, "only the hanging node"),
        thorough([NO_ADVICE], slow_follower, "on the slow follower"),
        thorough([NO_QUEUE, TIMED_QUEUE], burst, "a burst resent"),
    ],
    ids=["abort-keeps-node", "advice-ignored", "timer-runs-in-queue"],
)
@pytest.mark.asyncio(loop_scope="module")
async def test_the_fault_generator_finds_a_planted_lack_of_progress(
    built, nodes, tmp_path, edits, kind, violation
):
    driver = plant(built, tmp_path, *edits)
    with pytest.raises(ViolationError, match=violation):
        await search_at(nodes, driver, range(10), profiles=[], kills=False, progress=[kind])


def plant(built, directory, *edits):
    """Edit a copy of the compiled package, and return the command of its driver."""
    package = shutil.copytree(built, directory / "planted", symlinks=True)
    for file, code, defect in edits:
        source = package / "dist" / f"{file}.js"
        assert 1 == source.read_text().count(code)
        source.write_text(source.read_text().replace(code, defect))
    return driver_of(package)


def driver_of(package):
    return ["node", str(package / "test/dist/driver.js")]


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


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    """An empty project in which the guide's commands have installed the tarball and TypeScript."""
    require_npm_packages("typescript", "@types/node", "standardwebhooks")  # npm has cached them
    require_program("npm")
    pack, install, start = examples_in(GUIDE, "sh")
    clone, project = tmp_path_factory.mktemp("clone"), tmp_path_factory.mktemp("project")
    package = copy_package(clone / PACKAGE)
    asyncio.run(run("bash", "-ec", pack, cwd=clone, **NPM))
    (project / "package.json").write_text("{}")
    shutil.copy(*package.glob("*.tgz"), project)
    asyncio.run(run("bash", "-ec", install + start.splitlines()[0], cwd=project, **NPM))
    return project


def test_the_tarball_has_the_licence(project):
    assert not (ROOT / PACKAGE / "LICENSE").is_symlink(), "npm pack skips symbolic links"
    installed = project / "node_modules/bitnexus-ledger-client/LICENSE"
    assert (ROOT / "LICENSE").read_bytes() == installed.read_bytes()
    assert "MIT" in (installed.parent / "dist/web/vendor/noble.LICENSE.txt").read_text()


def test_the_guide_shares_only_identical_payments_with_the_readme():
    used = re.findall(r"--id (\S+)", (ROOT / "README.md").read_text("utf-8"))
    assert {"top-up-1", "order-17"} == set(used) & set(re.findall(r'id: "(.*?)"', GUIDE))


@pytest.mark.asyncio
async def test_the_guide_tests_against_a_real_node(project):
    (project / "shop.test.mts").write_text(examples_in(APPS_GUIDE, "ts")[0])
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    output = await run("bash", "-ec", examples_in(APPS_GUIDE, "sh")[0], cwd=project, PATH=path)
    assert " pass 1\n" in output


@pytest.mark.timeout(600)  # two installations and a compilation
@pytest.mark.asyncio
async def test_the_guide_traces_and_bundles_a_program(project, tmp_path):
    (_, setup, program), (_, trace, bundle) = (
        examples_in(APPS_GUIDE, "ts"),
        examples_in(APPS_GUIDE, "sh"),
    )
    with cluster(Path(sys.executable).parent, tmp_path, "--nodes=1", "--postgres=none") as ready:
        url = ready["nodes"][0]["http"]
        (project / "tracing.mts").write_text(setup)
        (project / "sign-up.mts").write_text(program.replace("http://127.0.0.1:8001", url))
        spans = await run("bash", "-ec", trace, cwd=project, **NPM)
        await run("bash", "-ec", bundle, cwd=project, **NPM)
    (trace_id,) = set(re.findall(r"traceId: '(\w+)'", spans))
    assert {"POST", "sign-up"} <= set(re.findall(r"name: '(.*?)'", spans))
    assert f"trace_id={trace_id}" in (tmp_path / "data/node1/log").read_text()

    minify = "bitnexus-ledger-client --bundle --minify --platform=node --outfile=minified.cjs"
    await run(project / "node_modules/.bin/esbuild", *minify.split(), cwd=project)
    assert int(await run("node", "--eval", COMPARE_COPIES, cwd=project)) >= 17


FAILING_HANDLERS = """
import { Webhook } from "standardwebhooks";

console.error = () => {};
const handled: number[] = [];
await new Promise<void>((done) => void follow(async (block) => {
  if (handled.push(block.index) === 2) throw new Error("the database is down");
  if (handled.length === 3) done();
}));
const secret = (process.env.BITNEXUS_WEBHOOK_SECRET = `whsec_${btoa("s".repeat(32))}`);
async function deliver(event: object, isSigned = true): Promise<number> {
  const [body, now] = [JSON.stringify(event), new Date()];
  const headers = {
    "webhook-id": "1",
    "webhook-timestamp": `${Math.floor(now.getTime() / 1000)}`,
    "webhook-signature": new Webhook(secret).sign("1", now, isSigned ? body : ""),
  };
  return (await POST(new Request("http://127.0.0.1/", { method: "POST", body, headers }))).status;
}
const unknown = { type: "transfer.posted", truncated: true, data: { id: "unknown" } };
console.log(handled[0] < handled[1] && handled[1] === handled[2]); // true
console.log(await deliver({ type: "period.locked" })); // 204
console.log(await deliver(unknown)); // 500
console.log(await deliver(unknown, false)); // 400
process.exit();
"""
"""Makes the guide's follower and webhook receiver fail."""


@pytest.mark.asyncio
async def test_the_guide_runs_from_the_tarball_in_an_empty_project(project, tmp_path):
    program = "".join(examples_in(GUIDE, "ts")) + FAILING_HANDLERS
    start = examples_in(GUIDE, "sh")[2].partition("\n")[2]
    async with served_books(tmp_path) as books:
        url = str(books.http.base_url.join("/"))
        (project / "shop.mts").write_text(re.sub(r"http://127.0.0.1:800\d", url, program))
        token = books.tokens["admin"]
        output = await run("bash", "-ec", start, cwd=project, BITNEXUS_TOKEN=token, **NPM)
    expected = re.findall(r"console\.log\(.*; // (.*)", program)
    assert expected == output.splitlines()[-len(expected) :]
