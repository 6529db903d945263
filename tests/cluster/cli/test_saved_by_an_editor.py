"""Editable text files are accepted in the encodings that Windows editors save."""

import json

import pytest

from bitnexus.cluster.chaos.history import HistoryError, HistoryReader
from bitnexus.cluster.chaos.scenario import ScenarioError, load_scenario
from bitnexus.cluster.errors import CommandError
from bitnexus.cluster.members import read_member
from bitnexus.node.config import ConfigError, load_config
from bitnexus.node.keys.access import add_client, load_clients
from bitnexus.node.protocol.rights import Right
from tests.house_rules import ROOT

FORMS = ["utf-8-sig", "utf-16", "utf-16-le"]


def save(file, text, encoding):
    file.write_bytes(text.replace("\n", "\r\n").encode(encoding))
    return file


@pytest.mark.parametrize("encoding", FORMS)
def test_configurations(encoding, tmp_path):
    file = save(tmp_path / "node.toml", 'name = "node1"\nhttp_port = 8001\n', encoding)
    assert ("node1", 8001) == (load_config(file).name, load_config(file).http_port)


@pytest.mark.parametrize("encoding", FORMS)
def test_member_files(encoding, tmp_path):
    member = {"name": "node1", "public_key": "00" * 32, "peer": "h:1", "http": "h:2"}
    assert "node1" == read_member(save(tmp_path / "m", json.dumps(member, indent=1), encoding)).name


@pytest.mark.parametrize("encoding", FORMS)
def test_scenarios(encoding, tmp_path):
    text = (ROOT / "cluster/chaos/scenarios/alquraan-2018-one-way.toml").read_text()
    plain = load_scenario(save(tmp_path / "plain.toml", text, "utf-8"))
    assert plain == load_scenario(save(tmp_path / "saved.toml", text, encoding))


@pytest.mark.parametrize("encoding", FORMS)
def test_access_files_are_read_and_changed(encoding, tmp_path):
    file = tmp_path / "access.toml"
    add_client(file, "one", frozenset({Right.READ}))
    save(file, file.read_text(), encoding)
    add_client(file, "two", frozenset({Right.READ}))
    assert {"one", "two"} == {client.name for client in load_clients(file).values()}


def test_a_code_page_is_named_as_the_cause(tmp_path):
    file = save(tmp_path / "x.toml", '# für später\nname = "a"\n', "cp1252")
    for read, error in (
        (load_config, ConfigError),
        (load_scenario, ScenarioError),
        (read_member, CommandError),
    ):
        with pytest.raises(error, match="line 1: byte 0xfc is not UTF-8 text"):
            read(file)
    with pytest.raises(HistoryError, match="line 1: byte 0xfc is not UTF-8 text"):
        list(HistoryReader(file))
