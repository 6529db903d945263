"""CORS in a real browser: a page of a configured origin records and follows events."""

import pytest

from tests.node.fake_ledger import FakeNode
from tests.support.http_servers import http_api
from tests.support.loop_thread import LoopThread

CALLS = """async (ledger) => {
  const response = await fetch(`${ledger}/transactions`, {
    method: "POST",
    headers: { "Content-Type": "application/json", Authorization: "x", "Idempotency-Key": "k" },
    body: JSON.stringify({ user_id: "shop-1", kind: "sale", payload: 1 }),
  }).catch(() => null);
  if (response === null) return "blocked";
  const events = new EventSource(`${ledger}/events?from=0&user_prefix=shop-`);
  const event = await new Promise((resolve, reject) => {
    events.onmessage = resolve;
    events.onerror = reject;
  });
  events.close();
  return [response.status, JSON.parse(event.data).transactions[0].user_id];
}"""


@pytest.fixture
def serve():
    """Start HTTP servers of in-memory nodes on a thread, and return their URLs."""
    with LoopThread() as thread:
        yield lambda **settings: thread.enter(http_api(FakeNode(), **settings)).url


def test_only_a_configured_origin_can_call_the_api(page, serve):
    application, other = serve(), serve()
    ledger = serve(cors_origins=[application]) + "/api/v1/ledger"
    for origin, expected in ((application, [201, "shop-1"]), (other, "blocked")):
        page.goto(f"{origin}/livez")
        assert expected == page.evaluate(CALLS, ledger)
