"""Probes real nodes in the test's process: their writes, alarms, health and leader."""


def alarm_codes(node):
    return [alarm.partition(":")[0] for alarm in node.alarms]


def leader_of(nodes):
    """Return the node that considers itself the leader."""
    return next((node for node in nodes if node.metrics["is_leader"]), None)


def verdict_of(node):
    """Return a node's verdict."""
    verdict = node.status().verdict
    return verdict.text


async def record(node):
    return await node.record_transaction(user_id="ada", kind="note", payload=1, timeout_s=120)
