"""The HTTP API of a node: JSON requests and responses, with errors as RFC 9457 problem details.

`routes` lists every endpoint and its handler. `transaction_decoder` and `query` validate the input.
`node.protocol` defines the JSON schemas and the error types. The server is in `node.api.http`.
"""
