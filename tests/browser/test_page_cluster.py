"""The overview in a real browser, as blocks arrive and first a node, then the majority fails."""

import re

import pytest
from playwright.sync_api import expect

from bitnexus import Ledger
from tests.browser.books_page import verify

PHONE = {"viewport": {"width": 360, "height": 700}, "has_touch": True, "is_mobile": True}


def new_block(cluster):
    with Ledger(cluster.url("node2")) as ledger:
        return ledger.block(ledger.record_transaction(user_id="live", kind="k", payload=1).index)


def test_blocks_appear_and_hold_still_under_the_pointer(page, cluster):
    page.goto(cluster.url("node2"))
    expect(page.get_by_role("heading", level=1)).to_have_text("All 3 nodes in sync")
    with Ledger(cluster.urls) as ledger:
        first = ledger.record_transaction(user_id="live", kind="order", payload=1).index
        newest = page.locator(".blocks tbody td").first
        expect(newest).to_have_text(f"{first:,}")
        newest.hover()
        second = ledger.record_transaction(user_id="live", kind="order", payload=2).index
        news = page.get_by_role("button", name=re.compile(r"\d+ new block"))
        expect(news).to_be_visible()
        expect(newest).to_have_text(f"{first:,}")
        news.click()
        expect(newest).to_have_text(f"{second:,}")
    page.mouse.move(0, 0)
    expect(page.locator(".blocks")).to_contain_text(new_block(cluster).hash[:8])


@pytest.mark.parametrize("context_options", [PHONE])
def test_the_chain_updates_on_a_phone_except_under_a_finger(page, cluster):
    page.goto(cluster.url("node2") + "/#chain")
    blocks, news = page.locator(".blocks"), page.get_by_role("button", name="new block")
    expect(blocks.locator("code").first).to_be_visible()
    expect(blocks).to_contain_text(new_block(cluster).hash[:8])
    assert blocks.bounding_box()["width"] < PHONE["viewport"]["width"]
    blocks.locator("th").first.scroll_into_view_if_needed()
    box, screen = blocks.bounding_box(), page.context.new_cdp_session(page)
    finger = {"x": box["x"] + 3, "y": box["y"] + 3}
    screen.send("Input.dispatchTouchEvent", {"type": "touchStart", "touchPoints": [finger]})
    waiting = new_block(cluster).hash[:8]
    expect(news).to_be_visible()
    expect(blocks).not_to_contain_text(waiting)
    assert box == blocks.bounding_box()
    screen.send("Input.dispatchTouchEvent", {"type": "touchEnd", "touchPoints": []})
    expect(blocks).to_contain_text(waiting)


def test_an_election_appears_in_health_and_in_the_chain(page, cluster):
    before = new_block(cluster)
    with Ledger(cluster.urls) as ledger:
        leader = next(m.name for m in ledger.cluster().members if m.public_key == before.sealer)
    follower = cluster.url("node1" if leader != "node1" else "node2")
    with Ledger(follower) as ledger:
        page.goto(follower + "/#health")
        verdict = page.locator(".verdict")
        expect(verdict).to_contain_text("which began on")
        with cluster.nemesis.kill(leader):
            expect(verdict).to_contain_text(re.compile(rf"term (?!{before.term},)\d+, which began"))
            for number in range(3):  # a later visitor must search for the term's first block
                ledger.record_transaction(user_id="live", kind="k", payload=number)
            page.reload()
            expect(verdict).to_contain_text("which began on")
            pattern = r'in term (\d+).*datetime="(.*?)".*#block/(\d+)'
            term, began, index = re.search(pattern, verdict.inner_html()).groups()
            first, previous = ledger.block(int(index)), ledger.block(int(index) - 1)
            assert (first.term, first.timestamp) == (int(term), began)
            assert previous.term < first.term
            marker = page.get_by_role("row", name=f"Term {first.term} began with node")
            expect(marker.locator("+ tr code").first).to_have_text(previous.hash[:8])
            page.locator(".blocks").get_by_role("link", name=f"{first.index:,}", exact=True).click()
            expect(page.get_by_text(first.hash)).to_be_visible()
            link = page.locator("dd", has_text=previous.hash).get_by_role("link")
            expect(link).to_have_attribute("href", f"#block/{previous.index}")


def test_the_first_transactions_do_not_move_the_blocks(page, cluster):
    """Otherwise their chart would push the blocks away from the pointer."""
    with page.expect_response("**/api/v1/cluster*") as answer:
        page.goto(cluster.url("node2"))
    told = answer.value.json()
    page.route("**/api/v1/cluster*", lambda route: route.fulfill(json=told))
    places = []
    for rates, text in (
        ([], "not measured yet"),
        ([0] * 59, "none since this node started"),
        ([0] * 60, "none in the last ten minutes"),
        ([7], "peak 7"),
    ):
        told["transactions_per_second"] = rates
        page.reload()
        expect(page.locator(".rates")).to_contain_text(text)
        assert "NaN" not in page.locator(".rates").inner_html()
        places.append(page.get_by_role("region", name="Latest blocks").bounding_box()["y"])
    assert 1 == len(set(places))


def test_the_backup_shows_its_age_and_its_error(page, cluster):
    with page.expect_response("**/api/v1/cluster*") as response:
        page.goto(cluster.url("node2"))
    status, card = response.value.json(), page.get_by_role("region", name="Backup")
    status["backup"] = {"index": 7, "age_s": 600, "lag_blocks": 2, "lag_s": 90}
    status["backup"]["last_error"] = "<b>SlowDown</b>"
    page.route("**/api/v1/cluster*", lambda route: route.fulfill(json=status))
    page.reload()
    expect(card).to_contain_text("The newest backed-up block, 7, is 10 min old")
    expect(card).to_contain_text("<b>SlowDown</b>")


def test_an_alarm_states_its_fact_once(page, cluster):
    with page.expect_response("**/api/v1/cluster*") as response:
        page.goto(cluster.url("node1") + "/#health")
    status, backup = response.value.json(), "BACKUP: the upload failed: SlowDown"
    status["verdict"] = {"state": "degraded", "text": "node3 silent for 28 s"}
    status["alarms"] = [backup, "SILENT: no response from node3 for 28 s. Start that node"]
    status["members"][0]["alarms"] = [backup]
    status["members"][1]["alarms"] = ["SLOWDISK: a save took 3 s"]
    status["members"][2] |= {"state": "silent", "silent_s": 28}
    status["backup"] = {"index": 7, "age_s": 600, "lag_blocks": 2, "lag_s": 90}
    status["backup"]["last_error"] = "SlowDown"
    page.route("**/api/v1/cluster*", lambda route: route.fulfill(json=status))
    page.reload()
    expect(page.get_by_role("alert")).to_contain_text("SILENT: Start that node")
    shown = page.get_by_role("main").inner_text()
    assert [1, 1, 1] == [shown.count(fact) for fact in ("for 28 s", "SlowDown", "SLOWDISK")]


def test_the_verdict_names_a_lost_node_and_a_lost_majority(page, cluster):
    """Without a majority, the page labels its data as local and links to the other nodes."""
    with Ledger(cluster.urls) as ledger:
        payload = {"memo": "still here"}
        kept = ledger.record_transaction(user_id="kept", kind="order", payload=payload)
    page.goto(cluster.url("node1"))
    verdict = page.get_by_role("heading", level=1)
    expect(verdict).to_have_text("All 3 nodes in sync")
    with cluster.nemesis.kill("node2"):
        expect(verdict).to_contain_text("node2 silent")
        expect(page.get_by_role("article").filter(has_text="node2")).to_contain_text("unreachable")
        expect(page.get_by_text("Recording still works")).to_be_visible()
        with cluster.nemesis.kill("node3"):
            expect(verdict).to_contain_text("No majority is reachable from this node")
            expect(page.get_by_text("Recording has stopped")).to_be_visible()
            page.goto(f"{cluster.url('node1')}/#transaction/{kept.id}")
            verify(page)
            expect(page.get_by_text("The proof is valid")).to_be_visible()
            expect(page.get_by_text("made the proof from its own blocks")).to_be_visible()
            page.goto(cluster.url("node1") + "/#user/kept")
            expect(page.get_by_role("row", name="still here")).to_be_visible()
            note = page.get_by_role("complementary", name="Data may be out of date")
            expect(note).to_contain_text("as of block")
            expect(note.get_by_role("link", name="node2")).to_have_attribute(
                "href", re.compile(r"/#user/kept$")
            )
    expect(note).to_have_count(0)


def test_a_silent_node_is_not_called_healthy(page, cluster):
    """The page keeps running and shows how long the node has been unreachable."""
    page.goto(cluster.url("node3"))
    expect(page.locator(".blocks tbody tr").first).to_be_visible()
    with cluster.nemesis.kill("node3"):
        expect(page.get_by_role("heading", level=1)).to_contain_text("node3 is unreachable")
        expect(page.locator(".node.good")).to_have_count(0)
    expect(page.get_by_role("heading", level=1)).not_to_contain_text("node3 is unreachable")
