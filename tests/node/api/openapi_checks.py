"""Validates responses against the OpenAPI document."""

import json

from openapi_schema_validator import OAS31Validator

from bitnexus.node.api.openapi import EXTENSIBLE_ENUM


def validate(body, schema, document):
    """Validate a body. A value that `x-extensible-enum` does not list is an error too."""
    text = json.dumps({**schema, "components": document["components"]})
    OAS31Validator(json.loads(text.replace(EXTENSIBLE_ENUM, "enum"))).validate(body)


def check_response(document, method, path, response):
    """Check that the status and media type are documented, and validate a JSON body."""
    listed = document["paths"][path][method.lower()]["responses"][str(response.status_code)]
    media_type = response.headers["content-type"].partition(";")[0]
    content = {name.partition(";")[0]: one for name, one in listed["content"].items()}
    assert content.keys() & {media_type, "*/*"}
    if media_type.endswith("json"):
        validate(response.json(), content[media_type]["schema"], document)
    return listed
