"""A generated client can omit every optional field, and never removes a floor by accident."""

import json

import pytest
from openapi_schema_validator import OAS31Validator

from bitnexus.node.api.openapi import make_document
from bitnexus.node.api.routes import ROUTES
from bitnexus.node.protocol.input.operations import open_operation, update_operation

DOCUMENT = json.loads(make_document(ROUTES, version="1"))
SCHEMAS = DOCUMENT["components"]["schemas"]


def objects_in(part, seen):
    """Yield every JSON object in a part of the document, and follow its references."""
    if isinstance(part, dict):
        yield part
        reference = part.get("$ref")
        if reference and reference not in seen:
            seen.add(reference)
            section, name = reference.split("/")[-2:]
            yield from objects_in(DOCUMENT["components"][section][name], seen)
        part = list(part.values())
    for one in part if isinstance(part, list) else ():
        yield from objects_in(one, seen)


def properties_in(part):
    return [pair for one in objects_in(part, set()) for pair in one.get("properties", {}).items()]


def test_no_property_has_a_default():
    """openapi-typescript makes such a property required, and other generators send the default."""
    properties = properties_in(DOCUMENT)
    assert "hold_s" in dict(properties)
    assert [] == [name for name, schema in properties if "default" in schema]


def test_default_is_stated_in_the_description():
    assert SCHEMAS["NewAccount"]["properties"]["floor"]["description"].endswith('Default: "0"')


def test_no_request_has_a_nullable_floor():
    """Some generated clients send null for every nullable field that the caller did not set."""
    operations = [one for path in DOCUMENT["paths"].values() for one in path.values()]
    bodies = [one["requestBody"] for one in operations if "requestBody" in one]
    floors = [OAS31Validator(schema) for name, schema in properties_in(bodies) if name == "floor"]
    assert len(floors) >= 2
    for floor in floors:
        assert [False, True, True] == [floor.is_valid(one) for one in (None, "none", "-5.00")]


@pytest.mark.parametrize(
    ("build", "more"), [(open_operation, {"currency": "EUR"}), (update_operation, {})]
)
def test_floor_none_has_the_bytes_of_null(build, more):
    assert build("a", floor=None, key="k", **more) == build("a", floor="none", key="k", **more)
