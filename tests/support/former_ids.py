"""Builds payments whose ids are derived from a `key`, as the chains up to 0.13.0 have them."""

from msgspec.structs import replace

from bitnexus.consensus.accounts.operations import decode_operation, operation_bytes
from bitnexus.node.protocol.input import operations


def transfer_operation(*arguments, key=None, **terms):
    return _with_key(operations.transfer_operation(*arguments, **terms), key)


def follow_up_operation(*arguments, key=None, **terms):
    return _with_key(operations.follow_up_operation(*arguments, **terms), key)


def _with_key(raw, key):
    if key is None:
        return raw
    operation = decode_operation(raw)
    identifier = operations.id_of_key(operation.kind, operation.user_id, key)
    return operation_bytes(replace(operation, id=identifier))
