"""Generates the OpenAPI 3.1 document from the route table and the structs in `shapes`."""

import inspect
import json
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import Any, Final, get_args

import msgspec

from bitnexus.consensus.membership.rules import ChangeRefusal
from bitnexus.node.api.messages.query import ChoiceParam, IntParam, KeyedParam, Parameter, TextParam
from bitnexus.node.api.messages.reply import JSON
from bitnexus.node.api.route_notes import ROUTE_NOTES
from bitnexus.node.api.routes import ResponseSpec, Route, error_response
from bitnexus.node.api.webhook_shapes import WEBHOOKS
from bitnexus.node.protocol.account_shapes import ListedResult, TransferResult
from bitnexus.node.protocol.account_types import (
    DeclineReason,
    EntryKind,
    OperationKind,
    TransferKind,
    TransferStatus,
)
from bitnexus.node.protocol.input.account_requests import FOLLOW_UP_SHAPES
from bitnexus.node.protocol.input.operation_lists import MEMBER_SHAPES
from bitnexus.node.protocol.rights import Right
from bitnexus.node.protocol.shapes import BatchEntry, FilteredBlock, Problem
from bitnexus.node.protocol.token_types import TOKEN_REFUSALS

_REF_TEMPLATE: Final = "#/components/schemas/{name}"
_RETRY_STATUSES: Final = frozenset({429, 503, 507})
_ROUTING_HEADERS: Final = {
    "BitNexus-Node": "The name of the member that responds",
    "BitNexus-Prefer": "The members to which such requests should go, as names separated by commas",
}
_DESCRIPTION: Final = """\
A replicated ledger. Send any request to any node. Followers redirect cluster changes to the leader.
Hashes, keys and signatures are lower-case hex. Responses have ids as UUID strings. Times are
RFC 3339 in UTC with microseconds. Errors are problem details (RFC 9457). A retry with the same
transaction id is always safe. If the node requires authentication, send your token as a bearer
token or as the password of Basic authentication. `x-extensible-enum` lists the values that a field
of a response has in this release. A later release can add values.
"""
EXTENSIBLE_ENUM: Final = "x-extensible-enum"
"""Replaces `enum` in responses, because generated clients reject a value that `enum` lacks."""
_STATUS: Final = {"status": get_args(TransferStatus)}
_REASON: Final = {"reason": get_args(DeclineReason)}
_TRANSFER: Final = {"kind": get_args(TransferKind), **_STATUS, **_REASON}
_OPERATION: Final = {"kind": get_args(OperationKind), **_REASON}
_FROZEN: Final = {"frozen": ("debits", "all")}
_KNOWN_VALUES: Final[dict[str, Mapping[str, Sequence[str]]]] = {
    "Account": _FROZEN,
    "ChangedAccount": _FROZEN | {"kind": ("open", "update")},
    "Entry": {"kind": get_args(EntryKind)},
    "GroupCause": _REASON,
    "GroupMember": _OPERATION,
    "OperationResult": _OPERATION
    | {"status": ("posted", "held", "voided", "accepted", "declined", "failed")},
    "OriginalState": _STATUS,
    "Problem": {"reason": (*get_args(DeclineReason), *ChangeRefusal, *TOKEN_REFUSALS, "timeout")},
    "StatementRow": {"kind": get_args(EntryKind), **_STATUS},
    "Transfer": _TRANSFER,
    "TransferResult": _TRANSFER | {"status": ("posted", "held", "declined", "failed")},
    "TruncatedData": _TRANSFER | _OPERATION,
}
"""The values of the fields that the structs declare as plain text, by schema and field."""
_REMOVABLE: Final = {
    "floor": 'The lowest allowed `available` as a decimal string, or "none" for no limit',
    "ceiling": 'The highest balance that a credit may leave, as a decimal string, or "none"',
    "frozen": '"debits", "all", or "none" to unfreeze',
    "through": 'The last booking date to lock, such as 2026-03-31, or "none" to lift the lock',
}
_PART_SCHEMAS: Final[dict[str, dict[str, Any]]] = {
    "user_id": {"type": "string", "minLength": 1},
    "account": {"type": "string", "minLength": 1},
    "id": {"type": "string", "minLength": 1, "maxLength": 256},
    "index": {"type": "string", "pattern": "^(latest|[0-9]{1,19}|[0-9a-fA-F]{64})$"},
    "name": {"type": "string", "pattern": "^[A-Za-z0-9.-]{1,63}$"},
    "Last-Event-ID": {"type": "string", "pattern": "^[0-9]{1,19}$"},
    "Idempotency-Key": {"type": "string", "minLength": 1, "maxLength": 255},
}
"""The schemas of path parameters and header fields."""
_AUTH_ERRORS: Final = (
    error_response(HTTPStatus.UNAUTHORIZED, "The token is missing or invalid"),
    error_response(
        HTTPStatus.FORBIDDEN, "The token lacks the required right, or the user is outside its scope"
    ),
)


def make_document(routes: Sequence[Route], *, version: str) -> bytes:
    """Return the OpenAPI document as JSON. `version` is the version of the API."""
    # No route lists these: the entries of batches are only referenced, and 401 and 403 come below.
    named: set[type] = {BatchEntry, ListedResult, TransferResult, Problem, *WEBHOOKS.values()}
    named.add(FilteredBlock)  # the data of an event, for which OpenAPI 3.1 has no field
    for route in routes:
        named.update(route.body)
        for spec in route.responses:
            named.update(spec.shapes)
    in_order = sorted(named, key=lambda shape: shape.__name__)
    references, components = msgspec.json.schema_components(in_order, ref_template=_REF_TEMPLATE)
    for component in components.values():
        _make_defaults_safe(component)
        if "description" in component:  # Markdown renders a docstring's indented lines as code
            component["description"] = inspect.cleandoc(component["description"])
    _list_known_values(components)
    for shape in {*MEMBER_SHAPES.values(), *FOLLOW_UP_SHAPES.values()}:
        for field in getattr(shape, "removed_fields", ()):
            components.get(shape.__name__, {}).get("properties", {}).pop(field, None)
    schemas = dict(zip(in_order, references, strict=True))
    paths: dict[str, dict[str, Any]] = {}
    for route in routes:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(route, schemas)
    document = {
        "openapi": "3.1.0",
        "info": {"title": "BitNexus ledger", "version": version, "description": _DESCRIPTION},
        "servers": [{"url": "/", "description": "The node that served this document"}],
        "paths": paths,
        "webhooks": {name: _webhook(schemas[shape]) for name, shape in WEBHOOKS.items()},
        "components": {
            "schemas": components,
            "headers": {
                name: {"description": description, "schema": {"type": "string"}}
                for name, description in _ROUTING_HEADERS.items()
            },
            "securitySchemes": {
                scheme: {"type": "http", "scheme": scheme} for scheme in ("bearer", "basic")
            },
        },
        "security": [{}, {"bearer": []}, {"basic": []}],
    }
    return msgspec.json.encode(_with_formats(document))


def _make_defaults_safe(component: dict[str, Any]) -> None:
    """Rewrite a struct's schema so that generated clients send only the fields that are set.

    openapi-typescript makes a property with a `default` required, so defaults become prose. Other
    generators send null for a nullable property that is not set, and nodes reject null for a
    removable field.
    """
    properties = component.get("properties", {})
    is_request = component.get("additionalProperties") is False
    for name in _REMOVABLE.keys() & properties.keys() if is_request else ():
        default = properties[name].get("default")
        properties[name] = {"type": "string", "description": _REMOVABLE[name], "default": default}
    if is_request and "booking_days" in properties:  # generators cannot decode a union
        days = properties["booking_days"]
        days["anyOf"] = [choice for choice in days["anyOf"] if "enum" not in choice]
    for schema in properties.values():
        if (default := schema.pop("default", None)) not in (None, [], (), {}):
            sentences = (schema.get("description"), f"Default: {json.dumps(default)}")
            schema["description"] = ". ".join(filter(None, sentences))


def _list_known_values(components: dict[str, Any]) -> None:
    """Add the values of each `status`, `reason` and `kind`, and of each webhook's `type`."""
    for name, fields in _KNOWN_VALUES.items():
        for field, values in fields.items():
            schema = components[name]["properties"][field]
            schema.get("anyOf", [schema])[0][EXTENSIBLE_ENUM] = values
    for shape in WEBHOOKS.values():
        properties = components[shape.__name__]["properties"]
        properties["type"] = {"type": "string", EXTENSIBLE_ENUM: properties["type"]["enum"]}


def _webhook(schema: dict[str, Any]) -> dict[str, Any]:
    operation = {
        "description": "`bitnexus relay` sends this request, signed as a Standard Webhook.",
        "tags": ["webhooks"],  # OpenAPI Generator would overwrite the file of the untagged routes
        "security": [],
        "requestBody": {"required": True, "content": {JSON.decode("ascii"): {"schema": schema}}},
        "responses": {"2XX": {"description": "The relay continues with the next webhook"}},
    }
    return {"post": operation}


def _with_formats(part: Any) -> Any:  # noqa: ANN401 - any part of a document
    """Mark every integer as int64, because code generators default to 32 bits.

    Generators have no unsigned 64-bit type, so uint64 becomes `number`, which they map to an
    arbitrary-precision type.
    """
    if isinstance(part, list):
        return [_with_formats(one) for one in part]
    if not isinstance(part, dict):
        return part
    made = {name: _with_formats(value) for name, value in part.items()}
    if part.get("format") == "uint64":
        return {**made, "type": "number"}
    return {"format": "int64", **made} if part.get("type") == "integer" else made


def _operation(route: Route, schemas: dict[type, dict[str, Any]]) -> dict[str, Any]:
    own = {spec.status for spec in route.responses}
    auth_errors = [one for one in _AUTH_ERRORS if route.needs and one.status not in own]
    responses = sorted((*route.responses, *auth_errors), key=lambda spec: spec.status)
    operation: dict[str, Any] = {
        "operationId": route.operation_id,
        "summary": route.summary,
        "responses": {str(spec.status): _response(spec, schemas) for spec in responses},
    }
    for status in operation["responses"].keys() & {"200", "201", "409"} if route.records else ():
        header = {"description": "`true` for a known replay", "schema": {"type": "string"}}
        operation["responses"][status]["headers"] = {"Idempotent-Replayed": header}
    if not route.needs:
        operation["security"] = []
    else:
        for status in operation["responses"].keys() & {"200", "201"}:
            headers = operation["responses"][status].setdefault("headers", {})
            headers |= {name: {"$ref": f"#/components/headers/{name}"} for name in _ROUTING_HEADERS}
        rights = " or ".join(f"`{right}`" for right in sorted(route.needs))
        is_any = route.needs == frozenset(Right)
        operation["description"] = (
            "Any token is sufficient." if is_any else f"A token needs the right {rights}."
        )
    if note := ROUTE_NOTES.get(route.operation_id):
        access = operation.get("description", "No token is needed.")
        operation["description"] = f"{access}\n\n{note}"
    parameters = [
        {
            "name": name,
            "in": "path",
            "required": True,
            "description": description,
            "schema": _PART_SCHEMAS[name],
        }
        for name, description in route.path_parameters
    ]
    parameters += [_parameter(parameter) for parameter in route.parameters]
    parameters += [
        {"name": name, "in": "header", "description": text, "schema": _PART_SCHEMAS[name]}
        for name, text in route.header_parameters
    ]
    if parameters:
        operation["parameters"] = parameters
    if route.body:
        content = {JSON.decode("ascii"): {"schema": _schema_of(route.body, schemas)}}
        operation["requestBody"] = {"required": route.is_body_required, "content": content}
    return operation


def _response(spec: ResponseSpec, schemas: dict[type, dict[str, Any]]) -> dict[str, Any]:
    schema = _schema_of(spec.shapes, schemas) if spec.shapes else {}
    if spec.media_type.startswith("text/"):
        schema = {"type": "string"}  # generated clients would otherwise parse the text as JSON
    response: dict[str, Any] = {
        "description": spec.description,
        "content": {spec.media_type: {"schema": schema}},
    }
    if spec.status == HTTPStatus.TEMPORARY_REDIRECT:
        response["headers"] = {
            "Location": {
                "description": "The URL of the same request on the leader",
                "required": True,
                "schema": {"type": "string", "format": "uri"},
            }
        }
    if spec.status in _RETRY_STATUSES:
        response["headers"] = {
            "Retry-After": {
                "description": "Seconds to wait before a retry",
                "schema": {"type": "integer", "minimum": 0},
            }
        }
    return response


def _parameter(parameter: Parameter) -> dict[str, Any]:
    schema: dict[str, Any]
    match parameter:
        case IntParam():
            schema = {"type": "integer", "minimum": parameter.low, "maximum": parameter.high}
            if parameter.default is not None:
                schema["default"] = parameter.default
        case ChoiceParam():
            schema = {"type": "string", "enum": list(parameter.options)}
            if parameter.has_default:
                schema["default"] = parameter.options[0]
        case TextParam():
            schema = {"type": "string"}
        case KeyedParam():  # in the default style, each property is a query parameter
            names = {"pattern": rf"^{parameter.name}\."}
            values = {"type": "string"}
            schema = {"type": "object", "propertyNames": names, "additionalProperties": values}
    described: dict[str, Any] = {
        "name": parameter.name,
        "in": "query",
        "description": parameter.description,
        "schema": schema,
    }
    if isinstance(parameter, IntParam | TextParam) and parameter.is_required:
        described["required"] = True
    return described


def _schema_of(shapes: tuple[type, ...], schemas: dict[type, dict[str, Any]]) -> dict[str, Any]:
    """Return the schema of the last struct in `shapes`, which must subclass all the others.

    `oneOf` is avoided, because generated clients pick the wrong alternative or raise an error.
    """
    assert all(issubclass(shapes[-1], shape) for shape in shapes), "the last must subclass the rest"
    return schemas[shapes[-1]]
