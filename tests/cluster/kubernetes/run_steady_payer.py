"""Pays 1.00 EUR repeatedly until stdin ends, and prints the id and the outcome of each call."""

import json
import os
import select
import sys
import uuid

from bitnexus import Ledger, LedgerClientError

with Ledger(os.environ["BITNEXUS_NODES"].split(","), timeout_s=30) as ledger:
    while not select.select([sys.stdin], [], [], 0.1)[0]:
        payment, failure = str(uuid.uuid4()), None
        try:
            ledger.transfer("bank", sys.argv[1], "1.00", "EUR", id=payment)
        except LedgerClientError as error:
            failure = repr(error)
        sys.stdout.write(json.dumps([payment, failure]) + "\n")
        sys.stdout.flush()
