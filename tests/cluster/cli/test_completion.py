"""Tab completion in the installed shells."""

import shutil
import subprocess

import pytest
import typer

from bitnexus.cluster.cli.app import app
from bitnexus.cluster.cli.start import completion
from bitnexus.cluster.cli.start.completion import completion_script
from tests.node.cli_stage import run
from tests.programs import require_program

SCRIPTS = {
    shell: completion_script(shell, typer.main.get_command(app)) for shell in ("bash", "fish")
}
SCRIPTS["zsh"] = completion_script("zsh", typer.main.get_command(app))


def completed_by_bash(line):
    """What bash offers for the last word of a line."""
    program = (
        'eval "$1"; shift; COMP_WORDS=("$@"); COMP_CWORD=$(($# - 1)); _bitnexus\n'
        'printf "%s\\n" "${COMPREPLY[@]}"'
    )
    command = ["bash", "--norc", "-c", program, "bash", SCRIPTS["bash"], *line]
    return subprocess.run(command, capture_output=True, check=True, text=True).stdout.split()


def test_bash_completes_commands_and_options():
    assert ["status"] == completed_by_bash(["bitnexus", "statu"])
    assert ["add"] == completed_by_bash(["bitnexus", "member", "ad"])
    found = completed_by_bash(["bitnexus", "member", "add", "--wai"])
    assert ["--wait", "--wait-timeout"] == found
    assert [] == completed_by_bash(["bitnexus", "submit", "--file", ""]), (
        "files are bash's to offer"
    )


@pytest.mark.parametrize(
    ("line", "choices"),
    [
        ("submit --decimal ", ["comma", "point"]),
        ("submit --decimal p", ["point"]),
        (
            "token new shop --may ",
            ["record", "read", "pay", "manage", "transfer", "administer", "lock", "force"],
        ),
        ("completion ", ["bash", "zsh", "fish"]),
        ("bench --output ", []),  # a file, and no command of the group
        ("bench --seconds 3 ", ["show", "compare"]),
    ],
)
def test_choices_are_completed(line, choices, tmp_path):
    assert choices == completed_by_bash(["bitnexus", *line.split(" ")])
    if choices and shutil.which("fish") is not None:
        assert set(choices) <= set(completed_by_fish(f"bitnexus {line}", tmp_path))


def test_completion_never_executes_typed_text(tmp_path):
    made = tmp_path / "made"
    for text in (f"$(touch {made})", f"`touch {made}`", f"';touch {made};'", "*", "a b"):
        assert [] == completed_by_bash(["bitnexus", "transactions", text, text])
    assert not made.exists()


def completed_by_fish(line, folder):
    """What fish offers for the last word of a line."""
    program = 'source $argv[1]; complete -C "$argv[2]"'
    script = folder / "bitnexus.fish"
    script.write_text(SCRIPTS["fish"])
    command = ["fish", "--no-config", "-c", program, str(script), line]
    shown = subprocess.run(command, capture_output=True, check=True, text=True).stdout
    return [line.split("\t")[0] for line in shown.splitlines()]


def test_fish_completes_commands_and_options(tmp_path):
    require_program("fish")
    assert ["status"] == completed_by_fish("bitnexus statu", tmp_path)
    found = completed_by_fish("bitnexus member add --wai", tmp_path)
    assert ["--wait", "--wait-timeout"] == found


def test_zsh_reads_its_script():
    require_program("zsh")
    program = 'autoload -U compinit; compinit -D -u; eval "$1"; print ${_comps[bitnexus]}'
    command = ["zsh", "-f", "-c", program, "zsh", SCRIPTS["zsh"]]
    done = subprocess.run(command, capture_output=True, check=True, text=True)
    assert ("_bitnexus\n", "") == (done.stdout, done.stderr)


def test_the_script_is_cached_until_the_version_changes(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    assert SCRIPTS["bash"] == run("completion", "bash").stdout
    monkeypatch.setattr(completion, "completion_script", lambda *_: "generated again")
    assert SCRIPTS["bash"] == run("completion", "bash").stdout
    monkeypatch.setattr(completion, "VERSION", "99.0")
    assert "generated again" == run("completion", "bash").stdout


@pytest.mark.parametrize("name", ["bitnexus", "bitnexus/completion.bash"])
def test_an_unusable_cache_is_ignored(name, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    (tmp_path / name).parent.mkdir(exist_ok=True)
    (tmp_path / name).write_bytes(b"\xff truncated")
    assert SCRIPTS["bash"] == run("completion", "bash").stdout
