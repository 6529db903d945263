"""The HTTP API of a node: JSON requests and responses, with errors as RFC 9457 problem details.

`routes` lists every endpoint and its handler. README.md describes the subpackages. `node.protocol`
defines the JSON schemas and the error types.
"""
