"""The generator finds no false answer of the Python client, and finds each planted defect."""

import sys

import pytest
import pytest_asyncio

from tests.cluster.client_faults.generator import OUTCOMES, PYTHON_DRIVER, ViolationError, search_at
from tests.cluster.client_faults.nodes import running_nodes
from tests.cluster.client_faults.progress import absent_majority, burst, hanging_node, slow_follower

pytestmark = pytest.mark.asyncio(loop_scope="module")

PLANTED_DRIVER = (sys.executable, "-m", "tests.cluster.client_faults.planted_driver")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def nodes(tmp_path_factory):
    async with running_nodes(tmp_path_factory.mktemp("nodes")) as running:
        yield running


def thorough(*values):
    return pytest.param(*values, marks=pytest.mark.thorough)


@pytest.mark.parametrize("seed", [0, *map(thorough, range(1, 8))])
async def test_the_python_client_gives_no_false_answer(nodes, seed):
    assert set(await search_at(nodes, PYTHON_DRIVER, [seed], progress=())) >= OUTCOMES


@pytest.mark.parametrize("seed", [0, *map(thorough, range(1, 4))])
async def test_the_python_client_makes_progress(nodes, seed):
    await search_at(nodes, PYTHON_DRIVER, [seed], profiles=[], kills=False)


@pytest.mark.parametrize(
    ("defect", "mode", "profiles", "violation"),
    [
        thorough("connections_survive_a_fork", "forks", [()], "sent more bytes|no reply within"),
        ("random_ids_survive_a_fork", "forks", [()], "reported as conflict|an unused id"),
        ("unusual_server_errors_are_rejections", "tasks", [("status",)], "reported as rejected"),
        ("a_signal_repeats_the_send", "signals", [()], "sent more bytes"),
        thorough("idle_connections_outlive_a_failure", "threads", [], "forgotten connections"),
        (
            "a_rejection_in_a_batch_is_always_definite",
            "tasks",
            [("drop_response", "narrow_token")],
            "reported as rejected",
        ),
        thorough(
            "the_error_of_a_batch_describes_every_item", "threads", [()], "a recorded|without"
        ),
        thorough("responses_are_not_checked", "tasks", [("swap",)], "after a swapped response"),
    ],
)
async def test_a_planted_defect_is_found(nodes, defect, mode, profiles, violation):
    driver, options = [*PLANTED_DRIVER, defect], {"modes": [mode], "profiles": profiles * 5}
    with pytest.raises(ViolationError, match=violation):
        await search_at(nodes, driver, range(10), **options, kills=False, progress=())


@pytest.mark.parametrize(
    ("defect", "mode", "kind", "violation"),
    [
        ("an_aborted_call_keeps_its_node", "signals", hanging_node, "only the hanging node"),
        thorough("an_aborted_call_keeps_its_node", "tasks", hanging_node, "only the hanging node"),
        thorough("the_preferred_node_is_ignored", "signals", slow_follower, "on the slow follower"),
        thorough("a_failed_batch_is_unreadable", "tasks", absent_majority, "the nodes respond"),
        thorough("a_burst_is_sent_at_once", "tasks", burst, "a burst resent"),
    ],
)
async def test_a_planted_lack_of_progress_is_found(nodes, defect, mode, kind, violation):
    options = {"modes": [mode], "profiles": [], "kills": False, "progress": [kind]}
    with pytest.raises(ViolationError, match=violation):
        await search_at(nodes, [*PLANTED_DRIVER, defect], range(10), **options)
