"""A deterministic simulator that runs the production code under faults, in virtual time.

The Raft core, replica, driver, codec and in-memory chain are the production code. The sockets
(`network`), clocks (`events`), event loop (`machine`), and disk and indexer (`disk`) are simulated.
`world` assembles a cluster, `nemesis` injects faults, `clients` generates load, `watch` checks the
invariants after every event, and `campaign` runs many seeds. A seed always produces the same trace.
"""
