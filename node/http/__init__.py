"""The HTTP server of a node. Handlers and JSON shapes are in `node.api`.

`server` listens and supervises the connections. `connection` is the protocol of one connection,
which handles one request at a time. `requests` parses, `routing` finds the route, `authentication`
identifies the client, `work` batches requests that arrive together, and `responses` encodes the
responses. `tls` loads the certificate, and `credentials` reloads it.
"""
