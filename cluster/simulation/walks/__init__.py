"""Random walks of the Raft core alone, which are several times cheaper than a full simulation.

`cluster` runs the members and checks each event, and the scripted tests of the core use it too.
`walk` has the actions that all walks share. `timed` chooses them in virtual time, and `untimed`
also chooses the order of all events. `short` stops after two steps. `watch` adds the checks that
need honest members, `recovery` checks liveness after the faults, and `search` runs and minimizes
the walks of a seed.
"""
