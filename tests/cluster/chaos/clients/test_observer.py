"""The observer records an internal error of a status request, so that the judge sees it."""

from types import SimpleNamespace

import httpx
import pytest

from bitnexus.cluster.chaos.clients.observer import Observer
from bitnexus.cluster.chaos.history import Change


@pytest.mark.parametrize(("status", "problems"), [(500, ["internal: oops"]), (503, [])])
@pytest.mark.asyncio
async def test_only_status_500_is_recorded_as_an_error(status, problems):
    lines = []
    node = SimpleNamespace(name="node1", url="http://node1", process=SimpleNamespace(pid=None))
    site = SimpleNamespace(nodes={"node1": node}, names_by_pid=dict)
    observer = Observer(site, SimpleNamespace(now_us=1, add=lines.append))
    await observer._http.aclose()
    transport = httpx.MockTransport(lambda _: httpx.Response(status, text="oops"))
    async with httpx.AsyncClient(transport=transport) as observer._http:
        await observer.look()
    assert problems == [line.problem for line in lines if isinstance(line, Change)]
