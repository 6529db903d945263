"""Outside witnesses (C2SP `tlog-witness`): the witness server, and a node's submissions to it."""
