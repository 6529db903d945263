"""The program of the chart's init container.

`gate` waits until the node may start. `request` executes the request on stdin, which keeps a token
out of the process list and out of the API server's audit log.
"""

# ruff: noqa: E402 - the slow imports follow the signal handler

from bitnexus.node.system.signals import end_on_sigterm
from bitnexus.node.system.standard_streams import open_missing_streams

open_missing_streams()
end_on_sigterm()

import argparse
import os
import signal
import sys
from typing import assert_never

import msgspec

from bitnexus.cluster.errors import CommandError, ExitCode, known_errors
from bitnexus.cluster.kubernetes.founding import describe, make_genesis
from bitnexus.cluster.kubernetes.gate import confirm_hold, run_gate, trust
from bitnexus.cluster.kubernetes.joining import join
from bitnexus.cluster.kubernetes.messages import (
    Describe,
    GetHold,
    Join,
    MakeGenesis,
    Request,
    Response,
    Trust,
)
from bitnexus.cluster.kubernetes.pod import Pod
from bitnexus.cluster.output import write_json


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("mode", choices=("gate", "request"))
    os.umask(0o077)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(ExitCode.TERMINATED))
    if parser.parse_args().mode == "gate":
        run_gate()
        return
    request: Request = msgspec.json.Decoder(Request).decode(sys.stdin.buffer.read())
    try:
        with known_errors(includes_os_errors=True), Pod.load().locked():
            write_json(_execute(Pod.load(), request))
    except CommandError as error:
        write_json(Response(exit_code=int(error.exit_code), error=str(error)))


def _execute(pod: Pod, request: Request) -> Response:
    match request:
        case Describe():
            return describe(pod)
        case MakeGenesis():
            return Response(genesis=make_genesis(pod, request))
        case Join():
            changed = join(pod, request)
            return Response(
                changed=changed, is_held=pod.is_held_by_values, claim_hold=pod.claim.hold
            )
        case Trust():
            return Response(changed=trust(pod, request.claim, request.hold))
        case GetHold():
            return Response(claim_hold=confirm_hold(pod))
        case _:
            assert_never(request)


if __name__ == "__main__":
    main()
