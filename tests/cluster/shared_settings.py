"""The settings that a new member copies from its cluster, with values other than the defaults."""

from bitnexus.node.config import NodeConfig
from bitnexus.node.runtime.membership.shared_settings import shared_settings

SHARED = {
    "audit_all_writes": True,
    "allowed_hosts": ("ledger.example",),
    "cors_origins": ("https://app.example",),
    "clock_grace_s": 0,
    "queue_wait_ms": 900,
    "heartbeat_ms": 200,
    "election_timeout_min_ms": 1_200,
    "election_timeout_max_ms": 2_400,
}


def reported(**settings):
    return shared_settings(NodeConfig(data_dir=".", name="node1", http_port=0, **settings))
