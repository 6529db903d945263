"""JavaScript and TypeScript files follow ESLint's recommended rules, unless they are exempt."""

from tests.programs import require_program
from tests.support.subprocesses import run_captured
from tools.check import ROOT


def eslint(*arguments, text=""):
    command = [require_program("eslint"), "-c", "tools/eslint.config.cjs", "--max-warnings=0"]
    return run_captured([*command, *arguments], cwd=ROOT, input=text)


def test_the_checkout_has_no_findings():
    done = eslint(".")
    assert 0 == done.returncode, done.stdout + done.stderr


def test_a_new_file_is_checked():
    done = eslint("--stdin", "--stdin-filename=node/web/new.js", text="misspelled();")
    assert "no-undef" in done.stdout, done.stderr


def test_a_new_typescript_file_is_checked():
    done = eslint("--stdin", "--stdin-filename=tools/new.ts", text="export let amount: any;")
    assert "no-explicit-any" in done.stdout, done.stderr
