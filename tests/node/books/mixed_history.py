"""A seeded history with every kind of follow-up, and the lists that can be read from it."""

import itertools
from contextlib import suppress

from bitnexus import DeclinedError
from tests.node.access_stage import bearer

PAYERS = ("ada-wallet", "ada-wallet:bonus", "eve-wallet")
SHOP = "shop-till"


async def fill(node, random, count):
    """Record `count` operations. Many follow-ups are partial, declined or far from the original."""
    for name in (*PAYERS, SHOP):
        await node.open_account(name, currency="EUR", floor=None, metadata={"name": name})
    hold = await node.transfer(PAYERS[0], SHOP, 10**6, "EUR", id="tab", hold_s=10**6, reference="a")
    holds, posted = [hold.id], [hold.id]
    for number in range(count):
        texts = {"memo": random.choice(["tea", "rent", None])}
        texts["reference"] = random.choice(["a", "b", None, None])
        texts["date"] = random.choice([None, f"2020-01-{random.randrange(10, 20)}"])
        texts["metadata"] = {"n": number % 3, "text": "x" * random.choice([0, 0, 0, 2_000])}
        payer, held = random.choice(PAYERS), random.choice(holds[1:][-9:] or ["missing"])
        part = random.choice([None, 1, 2])
        with suppress(DeclinedError):
            match random.randrange(12):
                case 0:
                    posted.append((await node.transfer(payer, SHOP, 4, "EUR", **texts)).id)
                case 1 | 2 | 3:
                    hold = await node.transfer(payer, SHOP, 4, "EUR", hold_s=10**6, **texts)
                    holds.append(hold.id)
                case 4 | 5:
                    posted.append((await node.capture(held, amount=part, final=part != 1)).id)
                case 6:
                    posted.append((await node.capture("tab", amount=2, final=False, **texts)).id)
                case 7:
                    await node.void(held, amount=part)
                case 8:
                    await node.increase(held, amount=1)
                case 9 | 10:
                    await node.reverse(random.choice(posted), amount=part)
                case _:
                    await node.update_account(payer, ceiling=10**6 + number)
                    await node.record_transaction(user_id=PAYERS[0], kind="note", payload=number)


def lists(payer=PAYERS[0], shop=SHOP, reference="a", hold="tab"):
    """Yield the path and the query of each list of decisions, in every order."""
    for route, by, order in itertools.product(
        ("entries", "statement"), ("time", "date"), ("asc", "desc")
    ):
        yield f"accounts/{payer}/{route}", {"by": by, "order": order}
    yield f"accounts/{payer}/holds", {}
    yield f"accounts/{shop}/incoming-holds", {}
    yield f"transfers/{hold}/follow-ups", {}
    for follow_ups in ("inheriting", "all"):
        yield "transfers", {"reference": reference, "follow_ups": follow_ups}
    for query in ({}, {"account": payer}, {"under": payer}):
        yield "activity", query
        yield "activity", query | {"memo": "tea"}
    yield "activity", {"outcome": "declined"}


async def bodies(books, path, **options):
    """Return the bytes of all pages of a list."""
    pages = [await books.get(path, **options)]
    while after := pages[-1].json().get("next"):
        pages.append(await books.get(path, after=after, **options))
    return [page.content if page.is_success else page.status_code for page in pages]


async def events(books, first, last, *, token, **query):
    """Return the lines of an event stream before the data of block `last`, which it must have."""
    lines, headers, query = [], bearer(books.tokens[token]), {"from": first, **query}
    async with books.http.stream("GET", "events", params=query, headers=headers) as response:
        async for line in response.raise_for_status().aiter_lines():
            if line == f"id: {last}":
                return lines
            lines.append(line)
    raise AssertionError(lines[-3:])
