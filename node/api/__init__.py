"""The HTTP API of a node: JSON requests and responses, with errors as RFC 9457 problem details.

`routes` lists every endpoint and its handler. `transaction_decoder` and `query` validate the input.
`shapes` defines the JSON schemas and `problem_kinds` the error types. The server is in `node.http`.
"""
