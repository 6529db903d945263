"""Text ids in HTTP and `Node`, and the ids that a scoped token may send."""

import hashlib
from urllib.parse import quote
from uuid import UUID, uuid4

import pytest

from bitnexus import id_to_uuid
from tests.node.books_stage import pay

in_module_loop = pytest.mark.asyncio(loop_scope="module")
ID = UUID("0192f0c1-7a3b-7c4d-8e5f-60718293a4b5")


@pytest.mark.parametrize(
    "text", ["order-17", "sixteen bytes ab", "ü" * 128, "g" * 32, "g" * 36, " 7 "]
)
def test_a_text_id_is_derived_as_the_manual_specifies(text):
    raw = bytearray(hashlib.sha256(b"bitnexus-text-id/1\0" + text.encode()).digest()[:16])
    raw[6], raw[8] = raw[6] & 0x0F | 0x80, raw[8] & 0x3F | 0x80
    assert raw == id_to_uuid(text).bytes
    assert "3f8d94a7-d5c4-804a-967e-49d464e2a083" == str(id_to_uuid("order-17"))


@pytest.mark.parametrize("given", [ID, ID.bytes, ID.hex, ID.urn, str(ID).upper(), f"{{{ID}}}"])
def test_every_spelling_of_a_uuid_is_that_uuid(given):
    assert id_to_uuid(given) == ID


@in_module_loop
async def test_a_retry_that_debits_other_accounts_is_a_conflict(books):
    bank, ada, shop = await books.open()
    first = await books.post("transfers", pay(ada, shop, "30", id="order-9"))
    assert (201, str(id_to_uuid("order-9"))) == (first.status_code, first.json()["id"])
    assert (
        first.json()["index"]
        == (await books.node.transfer(ada, shop, 30, "EUR", id="order-9")).index
    )
    for path, body in (("transfers", pay(bank, shop, "30")), ("transfers/order-9/reverse", {})):
        response = await books.post(path, body | {"id": "order-9"})
        assert "urn:bitnexus:problem:conflict" == response.json()["type"]
    assert 30 == (await books.node.account(shop)).balance


@in_module_loop
@pytest.mark.parametrize("text", ["batch", "a/b c+ü%41?#", "x" * 256])
async def test_every_route_with_an_id_takes_the_text(books, text):
    _, ada, shop = await books.open()
    batch = {"transfers": [pay(ada, shop, "5", id=text, hold_s=600)]}
    (hold,) = (await books.post("transfers/batch", batch)).json()["results"]
    segment = quote(text, safe="")
    for path in ("transfers/{}", "receipts/{}"):
        assert await books.read(path.format(hold["id"])) == await books.read(path.format(segment))
    await books.read(f"proofs/{segment}/decision")
    assert hold["id"] == (await books.post(f"transfers/{segment}/capture")).json()["original"]
    assert "captured" == (await books.node.get_transfer(text)).status
    assert hold["index"] == (await books.node.receipt_status(text)).receipt.index


@in_module_loop
@pytest.mark.parametrize(("text", "cause"), [("", "not 0"), ("ü" * 129, "258"), ("u\u0308", "NFC")])
async def test_an_invalid_text_is_rejected_with_its_cause(books, text, cause):
    response = await books.post("transfers", pay("a", "b", "1", id=text))
    (fault,) = response.json()["errors"]
    assert (422, "$.id") == (response.status_code, fault["path"])
    assert cause in fault["detail"]
    assert 400 == (await books.get(f"transfers/{text}")).status_code


@in_module_loop
async def test_a_scoped_token_cannot_spend_the_text_id_of_another_scope(books):
    bank, ada, shop = await books.open()
    text = f"{shop}:payout"
    for given in (text, str(id_to_uuid(text)), id_to_uuid(text).urn, "payout", f"x:{ada}"):
        for path, body in (
            ("transfers", pay(ada, shop, "1", id=given)),
            ("transfers/batch", {"transfers": [pay(ada, shop, "1", id=given)]}),
            ("accounts", {"account": f"{ada}:new", "currency": "EUR", "id": given}),
        ):
            response = await books.post(path, body, token="ada")
            assert 403 == response.status_code
            assert response.json()["errors"][0]["path"].endswith(".id")
    assert "posted" == (await books.node.transfer(bank, shop, 1, "EUR", id=text)).status


@in_module_loop
async def test_a_scoped_token_keeps_uuids_and_retries_by_the_returned_uuid(books):
    _, ada, shop = await books.open()
    for ids in ({"id": str(uuid4())}, {"id": uuid4().hex}, {"id": f"{ada}:1"}, {}):
        first = await books.post("transfers", pay(ada, shop, "1", **ids), token="ada")
        again = await books.post(
            "transfers", pay(ada, shop, "1", id=first.json()["id"]), token="ada"
        )
        assert (201, first.json()) == (again.status_code, again.json())
