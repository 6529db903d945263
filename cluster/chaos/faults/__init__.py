"""The implementation of each kind of fault, and the nemesis, which schedules the faults."""
