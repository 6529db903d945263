"""The writes and reads that `record.py` sends to a release. All names and amounts are invented."""

LEDGER = "/api/v1/ledger"
DATE_INDEX_BYTES = 2 << 20
"""A node builds its date index once the chain has this size."""
SNAPSHOT_ACCOUNTS = 1_000
"""A node saves its account snapshot once it has this many accounts."""


def uuid(number):
    return f"00000000-0000-4000-8000-{number:012}"


PAYMENT, HOLD, VOIDED, REVERSED, OVERDUE, DECLINED = map(uuid, range(101, 107))


def record(number, user_id, payload, kind="deposit"):
    body = {"id": uuid(number), "user_id": user_id, "kind": kind, "payload": payload}
    return "POST", "transactions", body


def account(name, **fields):
    return "POST", "accounts", {"key": "open", "account": name, "currency": "EUR", **fields}


def transfer(identifier, payer, payee, amount, **fields):
    body = {"id": identifier, "from": payer, "to": payee, "amount": amount, "currency": "EUR"}
    return "POST", "transfers", body | fields


def records():
    """Return plain records, which every release accepts."""
    filler = "x" * 60_000
    return [
        record(1, "alice", {"amount": "12.50", "currency": "EUR", "memo": "Grüße, 世界"}),
        record(2, "alice", {"amount": "-2.25", "currency": "EUR"}, kind="withdrawal"),
        record(3, "bob", {"nested": [1, -(2**63), 2.5, None, True, {"empty": ""}]}),
        record(4, "bob", 7),
        *(record(10 + n, "filler", filler) for n in range(DATE_INDEX_BYTES // len(filler) + 1)),
    ]


def first_payment():
    return [
        account("bank", floor="none"),
        account("ada"),
        transfer(uuid(100), "bank", "ada", "100.00", date="2024-04-30"),
    ]


def payments():
    """Return the operations of chain format 2."""
    texts = {"memo": "Bücher", "reference": "invoice-17", "metadata": {"cart": [1, 2]}}
    postings = [
        {"account": name, "amount": amount, "currency": "EUR"}
        for name, amount in (("ada", "-5.00"), ("shop", "4.90"), ("fees", "0.10"))
    ]
    return [
        *first_payment(),
        *map(account, ("shop", "fees", "hotel")),
        account("guest", floor="none"),
        transfer(PAYMENT, "ada", "shop", "19.99", date="2024-06-03", **texts),
        ("POST", "transfers", {"id": uuid(113), "postings": postings, "date": "2024-05-15"}),
        transfer(DECLINED, "ada", "shop", "1000.00"),
        transfer(HOLD, "ada", "shop", "10.00", hold_s=3_600),
        ("POST", f"transfers/{HOLD}/capture", {"id": uuid(110), "amount": "8.00"}),
        transfer(VOIDED, "ada", "shop", "6.00", hold_s=3_600),
        ("POST", f"transfers/{VOIDED}/void", {"id": uuid(111)}),
        transfer(REVERSED, "ada", "shop", "2.00"),
        ("POST", f"transfers/{REVERSED}/reverse", {"id": uuid(112)}),
        transfer(OVERDUE, "guest", "hotel", "7.00", hold_s=86_400),
    ]


def payment_rules(release):
    """Return the operations of chain format 3. A locked period is reopened and changes."""
    reopen = {"reopen": True} if release.since("0.13.0") else {}
    group = [
        {"transfer": transfer("basket", "ada", "shop", "1.00")[-1]},
        {"transfer": transfer("basket-fee", "shop", "fees", "0.05")[-1]},
    ]
    return [
        ("PATCH", "accounts/ada", {"id": "limits", "ceiling": "500.00", "metadata": {"tier": 2}}),
        ("PATCH", "accounts/fees", {"id": "freeze", "frozen": "debits"}),
        ("POST", "operations", {"atomic": True, "operations": group}),
        transfer("booking", "ada", "shop", "3.00", hold_s=3_600, reference="invoice-17"),
        ("POST", "transfers/booking/increase", {"id": "extras", "amount": "1.00"}),
        ("POST", "transfers/booking/capture", {"id": "night", "amount": "2.00", "final": False}),
        ("POST", "transfers/booking/void", {"id": "checkout"}),
        ("POST", f"transfers/{PAYMENT}/reverse", {"id": "refund", "amount": "0.99"}),
        ("POST", "period-locks", {"id": "close-may", "through": "2024-05-31"}),
        transfer("too-late", "ada", "shop", "1.00", date="2024-05-20"),
        ("POST", "period-locks", {"id": "reopen-may", "through": "2024-04-30", **reopen}),
        transfer("correction", "ada", "shop", "1.00", date="2024-05-20"),
    ]


def wallets():
    """Return a batch that opens enough accounts for a snapshot."""
    operations = [
        {"open": {"id": uuid(1_000 + number), "account": f"wallet:{number}", "currency": "EUR"}}
        for number in range(SNAPSHOT_ACCOUNTS)
    ]
    return [("POST", "operations", {"operations": operations})]


def send(http, writes):
    """Send each write, and return it with its response. Only a decline may fail."""
    sent = []
    for method, path, body in writes:
        response = http.request(method, f"{LEDGER}/{path}", json=body)
        is_declined = body.get("id") in {DECLINED, "too-late"}
        assert response.is_success != is_declined, f"{path}: {response.text}"
        request = {"method": method, "path": f"{LEDGER}/{path}", "body": body}
        sent.append(request | {"status": response.status_code, "response": response.json()})
    return sent


def read_paths(last_index):
    """Return reads whose responses must not change when the chain grows, or the hold expires."""
    size, period = last_index + 1, "from=2024-05-01&to=2024-06-30"
    return [
        *(f"blocks/{index}" for index in range(size)),
        *(f"transactions/{user}" for user in ("alice", "bob", "alice?order=asc&limit=1")),
        *(f"receipts/{one}" for one in (uuid(1), uuid(4), PAYMENT, DECLINED)),
        *(f"accounts/{name}" for name in ("bank", "ada", "shop", "fees", "vault", "wallet:999")),
        *(f"accounts/ada/{part}" for part in ("entries", "holds", "balances")),
        *(f"transfers/{one}" for one in (PAYMENT, HOLD, VOIDED, REVERSED, DECLINED, "booking")),
        *(f"accounts/ada?at=2024-05-31&by={by}" for by in ("date", "time")),
        f"accounts/ada/statement?{period}&at_index={last_index}",
        f"accounts/guest?at_index={last_index}",
        f"trial-balance?at_index={last_index}&limit=8",
        f"trial-balance?at=2024-05-31&by=date&at_index={last_index}&limit=8",
        f"account-tree?{period}&at_index={last_index}",
        f"head?size={size}",
        f"consistency?from=2&to={size}",
        f"proofs/{uuid(1)}?size={size}",
        f"proofs/{PAYMENT}/decision?size={size}",
        f"transactions-by-id/{uuid(3)}",
        "totals/alice",
        "users",
        "accounts?prefix=s",
        "activity?under=ada",
        "activity?outcome=declined",
        "transfers?reference=invoice-17",
        "transfers/booking/follow-ups",
        "groups/basket",
        "period-locks",
    ]


def read(http, tokens):
    """Return the response to each read that the release has, and the rights of each token."""
    last_index = http.get(f"{LEDGER}/blocks/latest").json()["index"]
    paths = [f"{LEDGER}/{path}" for path in read_paths(last_index)]
    asked = [("admin", path) for path in (*paths, "/api/v1/cluster/members", "/api/v1/tokens")]
    for name in tokens:
        asked += [(name, "/api/v1/access"), (name, f"{LEDGER}/transactions/bob")]
    reads = []
    for name, path in asked:
        response = http.get(path, headers={"authorization": f"Bearer {tokens[name]}"})
        if response.status_code not in {400, 404, 405, 422}:
            reads.append({"token": name, "path": path, **outcome(response)})
    return reads


def outcome(response):
    is_json = "json" in response.headers["content-type"]
    body = response.json() if is_json else response.text
    return {"status": response.status_code, "response": body}
