"""The exit codes of a node that stops."""

import pytest

from bitnexus.cluster.errors import CommandError, ExitCode, known_errors
from bitnexus.node.process.run import UnrepairedError


@pytest.mark.parametrize(
    ("cause", "code"),
    [(OSError("read-only"), ExitCode.FOLDER_UNWRITABLE), (KeyError("a bug"), ExitCode.FAILED)],
)
def test_unrepaired_node_exits_with_the_code_of_the_cause(cause, code):
    with pytest.raises(CommandError) as raised, known_errors():
        raise UnrepairedError("the node stopped") from cause

    assert code == raised.value.exit_code
