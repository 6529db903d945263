"""Runs the examples of docs/concepts/records.md against a real cluster."""

import json
import re

import httpx

from tests.support.manual import examples_in, text_of

PAGE = text_of("concepts/records.md")
PROGRAM = "".join(examples_in(PAGE, "python"))


def test_the_program_prints_its_comments_and_a_second_run_records_nothing(served, capsys):
    code = PROGRAM.replace('Ledger("http://127.0.0.1:8001")', "client")
    with served.ledger() as ledger:
        for _ in range(2):
            exec(code, {"client": ledger})  # noqa: S102 - our own page
            assert re.findall(r"print\(.*  # (.*)", PROGRAM) == capsys.readouterr().out.splitlines()
        assert ["order_delivered", "order_shipped"] == [
            record.kind for record in ledger.transactions("user-7")
        ]


def test_the_command_line_and_http_write_the_same_record(served, command):
    submit, history = re.findall(r"(?m)^bitnexus (.*)", PAGE)
    receipt = command(f"{submit} --json").document
    assert "passkey" in command(history).stdout
    path, body = re.search(r"(?s)curl -s http://127\.0\.0\.1:8001(\S+).*?-d '(.*?)'", PAGE).groups()
    headers = {"authorization": f"Bearer {served.tokens['recorder']}"}
    response = httpx.post(
        served.url + path, json=json.loads(body), headers=headers, follow_redirects=True
    )
    assert (201, receipt["id"]) == (response.status_code, response.json()["id"])
