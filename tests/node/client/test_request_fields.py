"""Every field of a transfer's request reaches the operation, on each path that builds it."""

import json
import socket

import msgspec
import pytest

from bitnexus import Ledger, NewTransfer, Prepared
from bitnexus.node.api.decoding.operation_decoder import read_operation
from bitnexus.node.protocol.input.account_requests import encode_transfer
from bitnexus.node.protocol.input.operations import id_of_key

PAYMENT = {"from": "ada", "to": "shop", "amount": "5", "currency": "EUR", "id": "order-17"}
DRAW = {"sources": ["ada", "bob"], "up_to": "5", "at_least": "2"}
OPTIONAL = {
    "date": "2024-02-29",
    "memo": "Lunch",
    "reference": "invoice-4",
    "metadata": {"table": 7},
    "force": True,
    "hold_s": 60,
    "if_version": {"ada": 3},
    "if_available": {"ada": {"min": "5"}},
    "valid_until": "2031-01-01T00:00:00+02:00",
}


def prepare(source="ada", amount="5", **options):
    with socket.create_server(("127.0.0.1", 0)) as unused:
        url = f"http://127.0.0.1:{unused.getsockname()[1]}"
        with Ledger(url, cluster_id="ab" * 32) as ledger:
            payment = (source, "shop", amount, "EUR")
            return ledger.prepare(ledger.transfer, *payment, id="order-17", **options)


def test_every_optional_field_has_an_example():
    names = {field.encode_name for field in msgspec.structs.fields(NewTransfer)}
    assert names == {*PAYMENT, *OPTIONAL, "key", "postings", "signatures", *DRAW}


@pytest.mark.parametrize("name", OPTIONAL)
def test_all_paths_encode_a_field_alike(name):
    field = {name: OPTIONAL[name]}
    body, prepared = json.dumps(PAYMENT | field).encode(), prepare(**field)
    assert prepared.raw != prepare().raw
    assert prepared.raw == encode_transfer(msgspec.json.decode(body, type=NewTransfer))
    assert prepared.raw == Prepared.from_json(prepared.to_json()).raw
    assert prepared.raw == read_operation(body, "transfer").raw


def test_all_paths_encode_sources_and_bounds_alike():
    body = json.dumps({"to": "shop", "currency": "EUR", "id": "order-17"} | DRAW).encode()
    prepared = prepare(["ada", "bob"], None, up_to="5", at_least="2")
    assert prepared.raw == encode_transfer(msgspec.json.decode(body, type=NewTransfer))
    assert prepared.raw == Prepared.from_json(prepared.to_json()).raw
    assert prepared.raw == read_operation(body, "transfer").raw


def test_a_misspelled_argument_is_rejected():
    with pytest.raises(TypeError, match="unexpected keyword argument 'refrence'"):
        prepare(refrence="invoice-4")


@pytest.mark.parametrize("kind", ["transfer", "open"])
@pytest.mark.parametrize("is_group", [False, True])
def test_a_prepared_file_of_0_13_keeps_its_ids(kind, is_group):
    """Such a file has a `key` next to the id that was derived from it."""
    payment = {name: value for name, value in PAYMENT.items() if name != "id"}
    body = payment if kind == "transfer" else {"account": "ada", "currency": "EUR"}

    def read(**named):
        request = body | {"id": id_of_key(kind, "ada", "k").hex(), **named}
        if is_group:
            request = {"operations": [{kind: request}, {"transfer": payment}]}
        file = {"format": "bitnexus-prepared/2", "cluster_id": "ab" * 32, "request": request}
        return Prepared.from_json(json.dumps(file | {"action": "atomic" if is_group else kind}))

    assert read().raw == read(key="k").raw
    assert ('"key"' in read(key="k").to_json()) == (kind == "open" and not is_group)
