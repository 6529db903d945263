"""The HTTP server of a node. Handlers and JSON schemas are in `node.api`.

`server` listens and supervises the connections. `connection` handles one request at a time, using
`parser`. `service` routes and authenticates each request. It passes the request to `batcher`, or
runs it individually (`jobs`).
"""
