"""A whole cluster in one thread, in virtual time, from one seed: the shipped code under faults.

What runs is the shipped core, replica, codec and memory chain. Replaced are the sockets
(`network`), the clocks (`events`), the processor's moods (`machine`), the disk and the index on it
with the process that writes it (`disk`). `world` puts them together, `nemesis` and `script`
break them, `clients` use them, `watch` looks at everything after every event, and `campaign` runs
many seeds. The same seed gives the same run, to the last byte of its trace.
"""
