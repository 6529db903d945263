"""Pays from one account to another and keeps the receipts, or checks them after a recovery.

Started as `run_payer.py pay FILE` or `run_payer.py check FILE CLUSTER_ID`, with the environment of
`client.sh`. Payment n has the amount n, so a balance depends on exactly which payments survived.
"""

import json
import os
import ssl
import sys
from datetime import datetime
from itertools import count
from pathlib import Path

import httpx

from bitnexus import verify_decision


def call(http, path, body=None):
    return http.request("POST" if body else "GET", path, json=body).raise_for_status()


def pay(http, file):
    """Pay until the process is killed, and append each receipt to the file."""
    call(http, "accounts", {"account": "bank", "currency": "JPY", "floor": "none"})
    call(http, "accounts", {"account": "ada", "currency": "JPY"})
    with file.open("a", buffering=1) as receipts:
        for number in count(1):
            body = {"from": "bank", "to": "ada", "amount": str(number), "currency": "JPY"}
            body["id"] = f"pay-{number}"
            receipts.write(json.dumps(call(http, "transfers", body).json()) + "\n")


def prove(http, receipt, cluster_id):
    proof = call(http, f"proofs/{receipt['id']}/decision?account=ada").content
    return verify_decision(proof, cluster_id=cluster_id)


def check(http, file, cluster_id):
    """Check every receipt before the recovery block, and the balance that they add up to."""
    receipts = [json.loads(line) for line in file.read_text().splitlines()]
    (recovery,) = prove(http, receipts[0], cluster_id).recoveries
    assert recovery.with_recovery_key
    kept = [one for one in receipts if one["index"] < recovery.index]
    for receipt in kept:
        assert receipt == call(http, f"transfers/{receipt['id']}").json()
        proved = prove(http, receipt, cluster_id)
        assert receipt["block_hash"] == proved.block_hash.hex()
    account = call(http, "accounts/ada").json()
    # The payment that was in flight may be in the backup without a receipt.
    assert account["version"] - 1 in {len(kept), len(receipts) + 1}
    assert str(sum(range(account["version"]))) == account["balance"]
    assert f"-{account['balance']}" == call(http, "accounts/bank").json()["balance"]
    last_kept, last = (datetime.fromisoformat(one[-1]["timestamp"]) for one in (kept, receipts))
    found = {
        "receipts": len(receipts),
        "receipts_proved": len(kept),
        "lost_s": (last - last_kept).total_seconds(),
        "recovered_at": recovery.index,
        "balance": account["balance"],
    }
    sys.stdout.write(json.dumps(found))


if __name__ == "__main__":
    with httpx.Client(
        base_url=f"{os.environ['BITNEXUS_NODES'].split(',')[-1]}/api/v1/ledger/",
        headers={"authorization": f"Bearer {os.environ['BITNEXUS_TOKEN']}"},
        verify=ssl.create_default_context(cafile=os.environ["SSL_CERT_FILE"]),
        timeout=60,
    ) as client:
        {"pay": pay, "check": check}[sys.argv[1]](client, Path(sys.argv[2]), *sys.argv[3:])
