"""The page asks for a token, and asks again after the token is revoked."""

import pytest
from playwright.sync_api import expect

from bitnexus.node.protocol.outcomes import HealthSummary, VerdictState
from bitnexus.node.protocol.rights import Right
from tests.node.access_stage import guarded, write_clients
from tests.support.loop_thread import LoopThread

TOKEN = "token-of-ada"
RIGHTS = frozenset({Right.READ, Right.RECORD})


@pytest.fixture
def guard(tmp_path):
    """The URL of an in-memory node that requires tokens, and a function that sets its clients."""

    async def let_in(*names):
        write_clients(tmp_path / "access.toml", dict.fromkeys(names, RIGHTS))
        server._renew()

    with LoopThread() as thread:
        server, _ = thread.enter(guarded(tmp_path))
        server.service.api.node.verdict = HealthSummary(VerdictState.HEALTHY, "Healthy")
        yield server.url, lambda *names: thread.run(let_in(*names))


def test_a_revoked_token_leads_back_to_the_sign_in_page(page, guard):
    url, let_in = guard
    let_in(TOKEN)
    challenges = []
    page.on(
        "response",
        lambda answer: challenges.append(answer.header_value("www-authenticate")),
    )
    page.goto(f"{url}/#chain")
    token = page.get_by_label("API token")
    token.fill("of-nobody")
    token.press("Enter")
    expect(page.get_by_role("alert")).to_contain_text("is unknown, has expired or")
    token.fill(TOKEN)
    token.press("Enter")
    expect(page.get_by_text("rights: read, record")).to_be_visible()
    expect(page.get_by_role("heading", name="Signed head")).to_be_visible()
    page.reload()
    expect(page.get_by_role("banner").get_by_text(TOKEN)).to_be_visible()

    let_in("somebody-else")
    expect(page.get_by_role("alert")).to_contain_text("has been revoked")
    expect(token).to_be_visible()
    expect(page).to_have_url(f"{url}/#overview")  # the next token may be another person's
    assert "Bearer" in str(challenges)
    assert "Basic" not in str(challenges), "browsers open their own dialog at it"


def test_the_address_may_have_the_token_and_signing_out_forgets_it(page, guard):
    url, let_in = guard
    let_in(TOKEN)
    page.goto(url.replace("://", f"://any:{TOKEN}@"))
    expect(page.get_by_role("heading", name="Latest blocks")).to_be_visible()
    page.get_by_role("button", name="Sign out").click()
    expect(page.get_by_label("API token")).to_be_visible()
    page.reload()
    expect(page.get_by_label("API token")).to_be_visible()


@pytest.mark.parametrize("is_back", [False, True])
def test_a_late_refusal_changes_nothing(page, guard, is_back):
    """A second 401 for a revoked token clears neither the displayed reason nor a new token."""
    url, let_in = guard
    let_in(TOKEN)
    page.goto(f"{url}/#chain")
    token = page.get_by_label("API token")
    token.fill(TOKEN)
    token.press("Enter")
    expect(page.get_by_role("heading", name="Signed head")).to_be_visible()
    held = []
    page.route("**/late", lambda route: held.append(route))  # noqa: PLW0108 - Playwright refuses builtins
    with page.expect_request("**/late"):
        page.evaluate("""async () => {
            const page = document.querySelector("script[type=module]").src;
            const { fetchJson: ask } = await import(page.replace("/page.", "/api."));
            window.ask = ask;
            window.late = ask("late").catch((problem) => problem.status);
        }""")
    let_in("somebody-else")
    expect(page.get_by_role("alert")).to_contain_text("has been revoked")
    if is_back:
        token.fill("somebody-else")
        token.press("Enter")
        expect(page.get_by_text("rights: read, record")).to_be_visible()
    held[0].fulfill(status=401)
    assert 401 == page.evaluate("window.late")
    if not is_back:  # nor does a new call without a token
        assert 401 == page.evaluate("window.ask('api/v1/access').catch((one) => one.status)")
    page.evaluate("new Promise(requestAnimationFrame)")
    assert is_back != page.get_by_text("has been revoked").is_visible()
    assert is_back == page.get_by_text("rights: read, record").is_visible()
