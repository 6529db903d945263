"""The corpus of raw HTTP requests.

Each case is sent to a node with the same few blocks. After `answers` responses, the client sends
another request to check whether the connection is still open.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from nacl.signing import SigningKey

from bitnexus.consensus.membership.changes import Membership
from bitnexus.consensus.membership.members import Member
from bitnexus.node.api.decoding.transaction_decoder import MAX_AT_ONCE_BYTES
from bitnexus.node.protocol.outcomes import Refusal, RefusalReason
from tests.node.fake_ledger import FakeNode

LEDGER = b"/api/v1/ledger"
TRANSACTIONS = LEDGER + b"/transactions"
MEMBERS = b"/api/v1/cluster/members"
EVENTS = LEDGER + b"/events"
HOST = b"Host: localhost"
JSON = b"Content-Type: application/json"
CHUNKED = b"Transfer-Encoding: chunked"
CLOSE = b"Connection: close"
KEPT = b"0190a5d0-c8e2-7cc0-8a9b-1d2e3f405101"
"""The id of a transaction that is in the chain."""
NEW = b"0190a5d0-c8e2-7cc0-8a9b-1d2e3f405162"
GOOD = b'{"user_id":"carol","kind":"deposit","payload":{"amount":5},"id":"%b"}' % NEW
_KEYS = [bytes(SigningKey(bytes([number]) * 32).verify_key) for number in (2, 4)]
NODE2 = Member("node2", _KEYS[0], "127.0.0.1:7002", "127.0.0.1:8002")
MEMBER = b'{"name":"node4","public_key":"%b","peer":"h:1","http":"h:2"}' % (_KEYS[1].hex().encode())


def ask(method, target, *fields, body=b"", version=b"1.1"):
    """A request with exactly these fields."""
    line = b"%b %b HTTP/%b" % (method, target, version)
    return b"\r\n".join([line, *fields, b"", body])


def get(target, *fields):
    """A plain GET."""
    return ask(b"GET", target, HOST, *fields)


def post(body, *fields, target=TRANSACTIONS, method=b"POST"):
    """JSON of known length."""
    return ask(method, target, HOST, JSON, b"Content-Length: %d" % len(body), *fields, body=body)


def chunks(*parts, trailer=b""):
    """A body in chunks."""
    return (
        b"".join(b"%x\r\n%b\r\n" % (len(one), one) for one in parts) + b"0\r\n" + trailer + b"\r\n"
    )


@dataclass(frozen=True)
class Case:
    """A request in parts. Each part is sent after the server has read the previous part."""

    name: str
    sends: tuple[bytes, ...]
    answers: int = 1
    token: str | None = None
    """The token to send, or None for a node without authentication."""
    tls: bool = False
    late: bool = False
    """Whether the client then stays idle until the request timeout."""
    until: bytes = b""
    """The bytes after which the client stops reading an endless response."""
    any_body: bool = False
    """Whether the body changes between releases."""
    arrange: Callable[[FakeNode], None] = field(default=lambda _node: None)


def _refuse(reason, retry_after_s):
    def arrange(node):
        node.refusals[b"carol"] = Refusal(b"", reason, "for a test", retry_after_s)

    return arrange


def _be_full(node):
    node.is_full = True


def _lose_leader(node):
    node.leader = None


def _follow(node):
    node.membership = Membership((node.member, NODE2))
    node.leader = "node2"


def _join(node):
    node.membership = Membership((node.member, NODE2))


def _learn(node):
    node.membership = Membership((node.member, NODE2), frozenset({NODE2.public_key}))


def _damage(node):
    node.damaged.add(1)


RECEIPT = LEDGER + b"/receipts/" + KEPT
_BATCH = b'{"transactions":[%b,{"user_id":"carol","kind":"k","payload":1,"id":"%b"}]}'
_HALF = len(GOOD) // 2
ACCEPTED = TRANSACTIONS + b"?wait=accepted&timeout_ms=60000"

READS = (
    Case("live", (get(b"/livez"),)),
    Case("ready", (get(b"/readyz"),)),
    Case("ready without a leader", (get(b"/readyz"),), arrange=_lose_leader),
    Case("history", (get(TRANSACTIONS + b"/alice"),)),
    Case("history page", (get(TRANSACTIONS + b"/alice?limit=1&order=asc"),)),
    Case("history of nobody", (get(TRANSACTIONS + b"/nobody"),)),
    Case("history of an encoded user", (get(TRANSACTIONS + b"/b%2Fo%20b+%c3%a9"),)),
    Case("history of an empty user", (get(TRANSACTIONS + b"/"),)),
    Case("history of a user that is no text", (get(TRANSACTIONS + b"/%ff"),)),
    Case("history of a user badly encoded", (get(TRANSACTIONS + b"/%zz"),)),
    Case("history without a leader", (get(TRANSACTIONS + b"/alice"),), arrange=_lose_leader),
    Case("history ahead", (get(TRANSACTIONS + b"/alice?min_index=99"),), any_body=True),
    Case("history with a bad parameter", (get(TRANSACTIONS + b"/alice?limit=0"),)),
    Case("history with an unknown parameter", (get(TRANSACTIONS + b"/alice?x=1"),)),
    Case("receipt", (get(RECEIPT),)),
    Case("receipt unknown", (get(LEDGER + b"/receipts/" + NEW),)),
    Case("receipt of no id", (get(LEDGER + b"/receipts/u%CC%88"),)),
    Case("receipt without a leader", (get(RECEIPT),), arrange=_lose_leader),
    Case("blocks", (get(LEDGER + b"/blocks?limit=2"),)),
    Case("block", (get(LEDGER + b"/blocks/1"),)),
    Case("block latest", (get(LEDGER + b"/blocks/latest"),)),
    Case("block missing", (get(LEDGER + b"/blocks/99"),)),
    Case("block of no index", (get(LEDGER + b"/blocks/x"),)),
    Case("block damaged", (get(LEDGER + b"/blocks/1"),), arrange=_damage),
    Case("head", (get(LEDGER + b"/head"),)),
    Case("proof", (get(LEDGER + b"/proofs/" + KEPT),)),
    Case("proof missing", (get(LEDGER + b"/proofs/" + NEW),)),
    Case("consistency", (get(LEDGER + b"/consistency?from=1"),)),
    Case("consistency without a size", (get(LEDGER + b"/consistency"),)),
    Case("cluster", (get(b"/api/v1/cluster"),), any_body=True),
    Case("members", (get(MEMBERS),)),
    Case("page", (get(b"/"),), any_body=True),
    Case("metrics", (get(b"/metrics"),), any_body=True),
    Case("OpenAPI", (get(b"/openapi.json"),), any_body=True),
    Case("file missing", (get(b"/web/server.py"),)),
    Case("no such path", (get(b"/api/v2"),)),
    Case("no such path in another case", (get(b"/LIVEZ"),)),
    Case("a slash too many", (get(b"/livez/"),)),
    Case("a slash inside", (get(b"/api//v1/cluster"),)),
    Case("a dot inside", (get(b"/api/./v1/cluster"),)),
    Case("letters encoded", (get(b"/%6civez"),)),
    Case("a slash encoded", (get(b"/api%2Fv1/cluster"),)),
)

SUBMITS = (
    Case("submit", (post(GOOD),)),
    Case("submit again", (post(GOOD), post(GOOD)), answers=2),
    Case("submit other content", (post(GOOD), post(GOOD.replace(b"5", b"6", 1))), answers=2),
    Case("submit accepted", (post(GOOD, target=ACCEPTED),)),
    Case("submit batch accepted", (post(b'{"transactions":[%b]}' % GOOD, target=ACCEPTED),)),
    Case("submit batch", (post(_BATCH % (GOOD, KEPT)),)),
    Case("submit batch of one", (post(b'{"transactions":[%b]}' % GOOD),)),
    Case("submit in parts", (post(GOOD)[:-_HALF], post(GOOD)[-_HALF:])),
    Case(
        "submit in small parts",
        tuple(post(GOOD)[at : at + 7] for at in range(0, len(post(GOOD)), 7)),
    ),
    Case("submit in chunks", (ask(b"POST", TRANSACTIONS, HOST, JSON, CHUNKED, body=chunks(GOOD)),)),
    Case(
        "submit in many chunks",
        (
            ask(b"POST", TRANSACTIONS, HOST, JSON, CHUNKED),
            *(b"%x;ext=1\r\n%c\r\n" % (1, one) for one in GOOD),
            b"0\r\nTrailer: x\r\n\r\n",
        ),
    ),
    Case("submit with a long body", (post(GOOD.ljust(200_000)),)),
    Case("submit expecting", (post(GOOD, b"Expect: 100-Continue")[: -len(GOOD)], GOOD)),
    Case(
        "submit expecting at once",
        (post(GOOD, b"Expect: 100-continue"),),
    ),
    Case("submit and close", (post(GOOD, CLOSE),)),
    Case("submit no JSON", (post(b"{"),)),
    Case("submit nothing", (post(b""),)),
    Case("submit without a length", (ask(b"POST", TRANSACTIONS, HOST, JSON),)),
    Case("submit missing members", (post(b"{}"),)),
    Case("submit with a key twice", (post(b'{"user_id":"a","kind":"k","kind":"k","payload":1}'),)),
    Case(
        "submit too large", (post(b'{"user_id":"a","kind":"k","payload":"%b"}' % (b"x" * 70_000)),)
    ),
    Case("submit far too large", (post(b"")[:-4].replace(b": 0", b": 9000000") + b"\r\n\r\n ",)),
    Case(
        "submit far too large in chunks",
        (
            ask(b"POST", TRANSACTIONS, HOST, JSON, CHUNKED),
            *[b"100000\r\n" + b" " * (1 << 20) + b"\r\n"] * 9,
        ),
    ),
    Case("submit of two types", (post(GOOD, JSON),)),
    Case("submit text", (post(GOOD).replace(b"application/json", b"text/plain"),)),
    Case("submit in Latin", (post(GOOD).replace(b"n/json", b"n/json; charset=latin-1"),)),
    Case("submit packed", (post(GOOD, b"Content-Encoding: gzip"),)),
    Case("submit as it is", (post(GOOD, b"Content-Encoding: identity"),)),
    Case("submit with a bad parameter", (post(GOOD, target=TRANSACTIONS + b"?wait=maybe"),)),
    Case("submit conflict", (post(GOOD),), arrange=_refuse(RefusalReason.CONFLICT, None)),
    Case("submit queue full", (post(GOOD),), arrange=_refuse(RefusalReason.QUEUE_FULL, 3)),
    Case("submit no space", (post(GOOD),), arrange=_refuse(RefusalReason.NO_SPACE, 5)),
    Case("submit unknown", (post(GOOD),), arrange=_refuse(RefusalReason.UNKNOWN, None)),
    Case("submit to a full node", (post(GOOD),), arrange=_be_full),
    Case("submit much to a full node", (post(GOOD.ljust(300_000)),), arrange=_be_full),
    Case(
        "submit letters encoded",
        (post(GOOD, target=b"/api/v1/ledger/%74ransactions"),),
    ),
)

CHANGES = (
    Case("add member", (post(MEMBER, target=MEMBERS),)),
    Case("add member without its key", (post(b'{"name":"node4"}', target=MEMBERS),)),
    Case(
        "add member as text",
        (post(MEMBER, target=MEMBERS).replace(b"application/json", b"text/a"),),
    ),
    Case("add member without a body", (ask(b"POST", MEMBERS, HOST),)),
    Case("add member with much", (post(MEMBER.ljust(MAX_AT_ONCE_BYTES + 1), target=MEMBERS),)),
    Case(
        "add member in chunks", (ask(b"POST", MEMBERS, HOST, JSON, CHUNKED, body=chunks(MEMBER)),)
    ),
    Case("add member from a page", (post(MEMBER, b"Origin: http://evil.example", target=MEMBERS),)),
    Case("add member from the page", (post(MEMBER, b"Origin: http://localhost", target=MEMBERS),)),
    Case(
        "add member elsewhere", (post(MEMBER, target=MEMBERS + b"?timeout_ms=5"),), arrange=_follow
    ),
    Case("remove member", (ask(b"DELETE", MEMBERS + b"/node2", HOST),), arrange=_join),
    Case("remove member unknown", (ask(b"DELETE", MEMBERS + b"/node9", HOST),)),
    Case("remove member with a body", (post(b"{}", target=MEMBERS + b"/node2", method=b"DELETE"),)),
    Case(
        "move member",
        (post(b'{"peer":"h:1"}', target=MEMBERS + b"/node2", method=b"PATCH"),),
        arrange=_join,
    ),
    Case("promote member", (ask(b"POST", MEMBERS + b"/node2/promote", HOST),), arrange=_learn),
    Case("hand over", (ask(b"POST", b"/api/v1/cluster/transfer-leadership", HOST),), arrange=_join),
    Case(
        "hand over to one",
        (post(b'{"to":"node2"}', target=b"/api/v1/cluster/transfer-leadership"),),
        arrange=_join,
    ),
)

_H2C = (b"Connection: Upgrade, HTTP2-Settings", b"Upgrade: h2c", b"HTTP2-Settings: AAMAAABk")
_LONG = b"x" * 100_000

CONNECTIONS = (
    Case("HEAD", (ask(b"HEAD", b"/livez", HOST),)),
    Case("HEAD of a missing path", (ask(b"HEAD", b"/x", HOST),)),
    Case("HEAD of the events", (ask(b"HEAD", EVENTS, HOST),)),
    Case("OPTIONS", (ask(b"OPTIONS", TRANSACTIONS, HOST),)),
    Case("OPTIONS of a read", (ask(b"OPTIONS", b"/livez", HOST),)),
    Case("OPTIONS of all", (ask(b"OPTIONS", b"*", HOST),)),
    Case("HTTP/1.0", (ask(b"GET", b"/livez", version=b"1.0"),)),
    Case("HTTP/1.0 with Host", (ask(b"GET", b"/livez", HOST, version=b"1.0"),)),
    Case(
        "HTTP/1.0 that stays",
        (ask(b"GET", b"/livez", b"Connection: keep-alive", version=b"1.0"),),
    ),
    Case("HTTP/1.0 submit", (post(GOOD).replace(b"HTTP/1.1", b"HTTP/1.0"),)),
    Case("HTTP/0.9", (ask(b"GET", b"/livez", HOST, version=b"0.9"),)),
    Case("HTTP/2.0", (ask(b"GET", b"/livez", HOST, version=b"2.0"),)),
    Case("HTTP/2 preface", (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",)),
    Case("close", (get(b"/livez", CLOSE),)),
    Case("close of two words", (get(b"/livez", b"Connection: x, Close"),)),
    Case("close of a receipt", (get(RECEIPT, CLOSE),)),
    Case("pipeline", (get(b"/livez") + post(GOOD) + get(RECEIPT) + get(b"/readyz"),), answers=4),
    Case("pipeline after a part", (post(GOOD)[:-5], post(GOOD)[-5:] + get(b"/livez")), answers=2),
    Case("pipeline to a fault", (post(GOOD) + get(b"/livez") + b"hello\r\n\r\n",), answers=3),
    Case("empty lines before", (b"\r\n\r\n" + get(b"/livez"),)),
    Case("absolute target", (get(b"http://localhost/livez"),)),
    Case(
        "absolute target before Host",
        (ask(b"GET", b"http://localhost:8001/livez", b"Host: evil.example"),),
    ),
    Case(
        "absolute target elsewhere",
        (get(b"http://evil.example/livez"),),
    ),
    Case("no Host", (ask(b"GET", b"/livez"),)),
    Case("two Hosts", (get(b"/livez", HOST),)),
    Case("another Host", (ask(b"GET", b"/livez", b"Host: evil.example"),)),
    Case("another Host of a submit", (post(GOOD).replace(b"localhost", b"evil.example"),)),
    Case("h2c", (get(b"/livez", *_H2C),)),
    Case("h2c submit", (post(GOOD, *_H2C),)),
    Case(
        "websocket",
        (get(b"/livez", b"Connection: upgrade", b"Upgrade: websocket"),),
    ),
    Case("Connection: upgrade alone", (get(b"/livez", b"Connection: upgrade"),)),
    Case(
        "CONNECT",
        (ask(b"CONNECT", b"localhost:443", HOST) + get(b"/livez"),),
    ),
    Case("TRACE", (ask(b"TRACE", b"/livez", HOST),)),
    Case("unknown method", (ask(b"FROB", b"/livez", HOST),)),
    Case("no HTTP", (b"hello\r\n\r\n",)),
    Case("TLS to plain HTTP", (b"\x16\x03\x01\x02\x00\x01\x00",)),
    Case("target no text", (get(b"/\xff"),)),
    Case("query no text", (get(b"/livez?a=%ff"),)),
    Case("target with a fragment", (get(b"/livez#x"),)),
    Case("target of two words", (get(b"/livez x"),)),
    Case("length no number", (post(GOOD).replace(b"Length: ", b"Length: x"),)),
    Case("length twice", (post(GOOD, b"Content-Length: %d" % len(GOOD)),)),
    Case("length and chunks", (post(GOOD, CHUNKED),)),
    Case(
        "coding unknown",
        (
            ask(
                b"POST",
                TRANSACTIONS,
                HOST,
                JSON,
                b"Transfer-Encoding: gzip, chunked",
                body=chunks(GOOD),
            ),
        ),
    ),
    Case(
        "coding not chunked last",
        (ask(b"POST", TRANSACTIONS, HOST, JSON, b"Transfer-Encoding: gzip", body=GOOD),),
    ),
    Case(
        "chunk without a length", (ask(b"POST", TRANSACTIONS, HOST, JSON, CHUNKED, body=b"x\r\n"),)
    ),
    Case(
        "chunk longer than it says",
        (ask(b"POST", TRANSACTIONS, HOST, JSON, CHUNKED, body=b"1\r\n{}\r\n"),),
    ),
    Case("field with a blank before its colon", (get(b"/livez", b"X : y"),)),
    Case("field over two lines", (get(b"/livez", b"X: y\r\n z"),)),
    Case("field with a NUL", (get(b"/livez", b"X: y\0"),)),
    Case("field ended by LF", (get(b"/livez", b"X: y\nZ: z"),)),
    Case("long target", (b"GET /" + _LONG,)),
    Case("long field", (get(b"/livez", b"X: " + _LONG),)),
    Case("many fields", (get(b"/livez", *[b"X: y"] * 20_000),)),
    Case(
        "long chunk extension",
        (ask(b"POST", TRANSACTIONS, HOST, JSON, CHUNKED, body=b"1;" + _LONG),),
    ),
    Case(
        "long trailer", (ask(b"POST", TRANSACTIONS, HOST, JSON, CHUNKED, body=b"0\r\nX: " + _LONG),)
    ),
    Case("a field as long as it may be", (get(b"/livez", b"X: " + _LONG[:60_000]),)),
    Case("body of a read", (ask(b"GET", b"/livez", HOST, b"Content-Length: 2", body=b"{}"),)),
    Case("body of a receipt", (ask(b"GET", RECEIPT, HOST, b"Content-Length: 2", body=b"{}"),)),
    Case("body of a read in chunks", (ask(b"GET", b"/livez", HOST, CHUNKED, body=chunks(b"{}")),)),
    Case(
        "large body of a read", (ask(b"GET", b"/livez", HOST, b"Content-Length: 99999", body=b" "),)
    ),
    Case("late before it begins", (b"",), late=True),
    Case("late within its head", (get(b"/livez")[:20],), late=True),
    Case("late within its body", (post(GOOD)[:-5],), late=True),
    Case(
        "late within its chunks",
        (ask(b"POST", TRANSACTIONS, HOST, JSON, CHUNKED, body=b"5\r\n{"),),
        late=True,
    ),
    Case("late after an answer", (get(b"/livez") + get(b"/livez")[:20],), answers=2, late=True),
)

STREAMS = (
    Case("events", (get(EVENTS + b"?from=0"),), until=b"id: 3\ndata: "),
    Case(
        "events without transactions",
        (get(EVENTS + b"?from=1&transactions=false"),),
        until=b"id: 3\ndata: ",
    ),
    Case("events after one", (get(EVENTS, b"Last-Event-ID: 2"),), until=b"id: 3\ndata: "),
    Case("events from now on", (get(EVENTS),), until=b"id: 3\n\n"),
    Case("events after no index", (get(EVENTS, b"Last-Event-ID: x"),)),
    Case("events with a bad parameter", (get(EVENTS + b"?from=x"),)),
    Case("events of a damaged block", (get(EVENTS + b"?from=0"),), arrange=_damage),
    Case("events posted", (post(b"{}", target=EVENTS),)),
    Case("events options", (ask(b"OPTIONS", EVENTS, HOST),)),
    Case(
        "events for HTTP/1.0",
        (ask(b"GET", EVENTS + b"?from=0", version=b"1.0"),),
        until=b"id: 3\ndata: ",
    ),
)

_READER = "token-to-read"
TOKENS = (
    Case("no token", (get(b"/api/v1/cluster"),), token=""),
    Case("unknown token", (get(b"/api/v1/cluster"),), token="another"),
    Case("token to read", (get(b"/api/v1/cluster/members"),), token=_READER),
    Case("token without the right", (post(GOOD),), token=_READER),
    Case("token to record", (post(GOOD),), token="token-to-record"),
    Case("no token for a submit", (post(GOOD),), token=""),
    Case(
        "no token for a long submit",
        (post(GOOD.ljust(99_999))[:300],),
        token="",
    ),
    Case(
        "public name with a token",
        (ask(b"GET", RECEIPT, b"Host: ledger.example"),),
        token=_READER,
    ),
    Case(
        "public name of a probe",
        (ask(b"GET", b"/readyz", b"Host: ledger.example"),),
        token="",
    ),
    Case("TLS", (get(b"/livez"),), token=_READER, tls=True),
    Case("TLS pipeline", (get(RECEIPT) + get(b"/livez"),), answers=2, token=_READER, tls=True),
    Case(
        "TLS redirect",
        (post(MEMBER, target=MEMBERS),),
        token="token-to-administer",
        tls=True,
        arrange=_follow,
    ),
)

CASES = (*READS, *SUBMITS, *CHANGES, *CONNECTIONS, *STREAMS, *TOKENS)
