"""The manual's OpenAPI Generator commands build clients that pay, refund and read."""

import json
import os
import re
import subprocess
from pathlib import Path

import httpx
import pytest

from bitnexus.node.api.openapi import make_document
from bitnexus.node.api.routes import ROUTES
from tests.programs import report_missing, require_program
from tests.support.manual import examples

DOCUMENT = json.loads(make_document(ROUTES, version="1"))
COMMANDS = {
    re.search(r" -g (\w+)", command)[1]: command
    for command in examples("examples/generated-clients.md", "sh")
    if command.startswith("openapi-generator-cli ")
}
ANNOTATIONS = Path("/usr/share/java/geronimo-annotation-1.3-spec.jar")
JAVA = """
import org.openapitools.client.ApiClient;
import org.openapitools.client.api.DefaultApi;
import org.openapitools.client.model.NewTransfer;

class Pay {
    public static void main(String[] arguments) throws Exception {
        var client = new ApiClient();
        client.updateBaseUri(arguments[0]);
        var api = new DefaultApi(client);
        var order = new NewTransfer().id("order-1").from("bank").to("shop").currency("EUR");
        System.out.println(api.transfer(order.amount("19.99"), null, null).getStatus());
        var shop = api.readAccount("shop", null, null, null, null, null, null);
        System.out.println(shop.getBalance());
        System.out.println(api.reverseTransfer("order-1", null, "refund-1", null).getStatus());
    }
}
"""
GO = """
package main

import ("context"; "fmt"; "net/http"; "os"; ledger "github.com/GIT_USER_ID/GIT_REPO_ID")

func must[T any](result T, _ *http.Response, err error) T {
    if err != nil { panic(err) }
    return result
}

func main() {
    config, ctx := ledger.NewConfiguration(), context.Background()
    config.Servers[0].URL = os.Args[1]
    api, order := ledger.NewAPIClient(config).DefaultAPI, ledger.TransferRequest{}
    order.SetId("order-1"); order.SetFrom("bank"); order.SetTo("shop")
    order.SetAmount("19.99"); order.SetCurrency("EUR")
    fmt.Println(must(api.Transfer(ctx).TransferRequest(order).Execute()).Status)
    fmt.Println(must(api.ReadAccount(ctx, "shop").Execute()).Balance)
    refund := api.ReverseTransfer(ctx, "order-1").IdempotencyKey("refund-1")
    fmt.Println(must(refund.Execute()).Status)
}
"""


@pytest.fixture
def ledger(ledger_cluster):
    with ledger_cluster.blocking_client() as client:
        client.open_account("bank", currency="EUR", floor=None)
        client.open_account("shop", currency="EUR")
        yield client


def tags_of(section):
    operations = (one for item in DOCUMENT[section].values() for one in item.values())
    return {tag for one in operations for tag in one.get("tags", ["default"])}


def test_webhooks_share_no_tag_with_the_routes():
    """The generator writes one file per tag, and the webhooks would overwrite the routes."""
    assert tags_of("webhooks").isdisjoint(tags_of("paths"))


def test_the_go_command_renames_every_model_that_clashes_with_a_constructor():
    names = DOCUMENT["components"]["schemas"].keys()
    assert {f"New{one}" for one in names} & names == set(re.findall(r"(New\w+)=", COMMANDS["go"]))


@pytest.mark.ledger(nodes=1)
def test_null_counts_as_an_omitted_body_only_if_the_body_is_optional(ledger_cluster, ledger):
    ledger.transfer("bank", "shop", "1", "EUR", id="order-1")
    headers = {"content-type": "application/json", "idempotency-key": "refund-1"}
    options = {"headers": headers, "trust_env": False, "timeout": 60}
    for path, status in (("transfers/order-1/reverse", 201), ("transfers", 422)):
        url = f"{ledger_cluster.urls[0]}/api/v1/ledger/{path}"
        assert status == httpx.post(url, content="null\n", **options).status_code
    assert 0 == ledger.account("shop").balance


def java_program(directory):
    """Compile with the Jackson in the generator's own archive, so that nothing is downloaded."""
    environment = Path(require_program("openapi-generator-cli")).resolve().parents[1]
    (archive,) = environment.glob("lib/*/site-packages/openapi_generator_cli/*.jar")
    if not ANNOTATIONS.exists():
        report_missing("libgeronimo-annotation-1.3-spec-java")
    (directory / "Pay.java").write_text(JAVA)
    path = f".:src/main/java:{ANNOTATIONS}:{archive}"
    compiler = [require_program("javac"), "-proc:none", "-encoding", "UTF-8"]
    subprocess.run([*compiler, "-cp", path, "Pay.java"], cwd=directory, check=True)
    return ["java", "-cp", path, "Pay"]


def go_program(directory):
    (directory / "pay").mkdir()
    (directory / "pay/main.go").write_text(GO)
    return [require_program("go"), "run", "./pay"]


@pytest.mark.thorough
@pytest.mark.timeout(900)
@pytest.mark.ledger(nodes=1)
@pytest.mark.parametrize(("language", "build"), [("java", java_program), ("go", go_program)])
def test_a_generated_client_pays_and_refunds(ledger_cluster, ledger, tmp_path, language, build):
    require_program("openapi-generator-cli")
    url, directory = ledger_cluster.urls[0], tmp_path / f"ledger-{language}"
    command = COMMANDS[language].replace("http://127.0.0.1:8001", url)
    subprocess.run(["sh", "-c", command], cwd=tmp_path, check=True, stdout=subprocess.DEVNULL)
    code = "".join(file.read_text() for file in directory.rglob(f"*.{language}"))
    assert [] == [path for path in DOCUMENT["paths"] if f'"{path}"' not in code]
    offline = os.environ | {"GOPROXY": "off", "GOTOOLCHAIN": "local", "CGO_ENABLED": "0"}
    output = subprocess.check_output(
        [*build(directory), url], cwd=directory, env=offline, text=True
    )
    assert ["posted", "19.99", "posted"] == output.split()
    assert 0 == ledger.account("shop").balance
