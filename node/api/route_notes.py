"""The limits and special cases of single routes, for their descriptions in the OpenAPI document."""

from typing import Final

_NAME_SCAN: Final = "One request scans at most 10,000 names."
_BACKWARD_SCAN: Final = (
    "One request searches backwards through about 4,000 entries or 500 blocks. A scoped token"
    " receives only the transfers that it may read by id."
)
_BY_DATE: Final = (
    "If a read by booking date exceeds `timeout_ms`, a retry at the same node continues it."
)

ROUTE_NOTES: Final = {
    "listAccounts": (
        f"{_NAME_SCAN} It checks the balance and the metadata of at most 2,000 accounts. An account"
        " must match all filters. A page can be empty although `next` is set, so continue with the"
        " same filters until `next` is null. To read all pages at one block, pass the first page's"
        " `read_index` as `at_index`."
    ),
    "readAccount": _BY_DATE,
    "listEntries": _BY_DATE,
    "getStatement": (
        "Without a period, `by` defaults to `date`."
        " A statement omits the entries that open or update the account, so a page can have fewer"
        f" rows than `limit`. {_BY_DATE}"
    ),
    "proveStatement": (
        "To build a proof file, write the response as one line. While `next` is not null, repeat"
        " the request with `after` and with the `size` of the first page, and append each response."
        " Any node can serve any page."
    ),
    "listHolds": _BACKWARD_SCAN,
    "listIncomingHolds": (
        "All pages describe the first page's block, and are sorted only roughly by deadline. The"
        " node also scans ended holds if its date index cannot serve that block, so pages can be"
        " short. It can omit a hold whose deadline has passed and whose expiry is not recorded yet."
    ),
    "sampleBalances": "The sample covers the newest 250,000 entries.",
    "listActivity": (
        f"{_BACKWARD_SCAN} `under` and `outcome=declined` use an index instead. A transfer must"
        " match all filters. A page can be empty although `next` is set, so continue with the same"
        " filters until `next` is null."
    ),
    "transferBatch": (
        "One invalid transfer rejects the whole batch. A result with the `status` `failed` has no"
        " outcome, and its `problem` gives the cause. The response is then an error that has the"
        " `results`."
    ),
    "findTransfers": (
        "One request examines about 4,000 transfers, including transfers outside the token's scope."
        " A page can be empty although `next` is set."
    ),
    "readTrialBalance": (
        "`sums` covers one page, so add up the pages. A page of past balances omits accounts that"
        " were opened later."
        f" {_NAME_SCAN}"
    ),
    "readAccountTree": "A row's `sums` include its `own` account.",
    "recordTransactions": (
        "The encoded record has at most 64 KiB. Status 202 does not guarantee a commit. If"
        " `if_last` is not the user's newest record, the response is 409 `declined` with that"
        " record's id in `last`. This route also accepts the body of `/transaction-batches`."
    ),
    "recordBatch": (
        "The batch is not atomic. If a record has no outcome, the response is an error with the"
        " `receipts`. A batch that has one id twice with different content is rejected with 422,"
        " and a batch that relies on `Idempotency-Key` with 400. A batch with `if_last` or"
        " `signatures` keeps its order, and has at most 2,000 records and 1 MiB."
    ),
    "listTransactions": (
        "`from` and `to` apply to the block's time, and their cost does not depend on the length of"
        " the history. `kind` scans up to 200,000 records per page. An invalid user id without a"
        " history gets 400."
    ),
    "addUpAmounts": (
        "With `kind`, one request scans only a limited part of the history. A request that exceeds"
        " a limit gets 400, and the error names the limit. Narrow `from` and `to`, or set `limit`"
        " and add up the pages, as the Python client and `bitnexus totals` do."
    ),
    "listUsers": (
        "Users are sorted by Unicode code point. A scoped token receives only its own users. After"
        " an upgrade or index corruption, the response is 503 until the node has rebuilt the list."
    ),
    "readBlock": (
        "A lookup by hash scans backwards from the newest block, and takes seconds per million"
        " blocks. `transaction_count` also counts account operations. Unlike an event, the response"
        " omits `released`, `original_after`, inherited texts and account metadata from earlier"
        " operations, because verifiers compare it with the block's bytes."
    ),
    "readHead": (
        "The head's origin and key name are `bitnexus-ledger/CLUSTER_ID`. The node signs with its"
        " own Ed25519 key (signature type 0x01)."
    ),
    "proveTransaction": (
        "This route proves only plain records without a condition. For a transfer or another"
        " operation, use `/proofs/{id}/decision`."
    ),
    "proveDecision": "A decline also has a proof, with status 200.",
    "readCluster": (
        "This route also works without a leader, and `leader` is then null. `cluster_id` is the"
        " hash of the genesis block. `incarnation` is the hash of the latest recovery block, or"
        " else the cluster id. `last_index` is the node's last stored block, and reads see only the"
        " blocks up to `applied_index`. `backup`, `checkpoint` and `recovery_key` are null unless"
        " they are configured. A member's `match_index` is the last block that is known to match"
        " the leader's chain. Its `settings` contain no passwords, and only this route returns"
        " them. Member fields with unknown values are omitted."
    ),
    "upgradeChain": (
        "If a member is down or outdated, the response is 409 with the `reason`"
        " `format-not-accepted`. If `to` is unknown or older than the chain's format, it is 422."
    ),
    "confirmClock": "The request affects only the responding node, so send it to each node.",
}
"""The notes by operation id."""
