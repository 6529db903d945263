"""Commands that write, verify and restore a backup repository."""

from bitnexus.node.recovery.repository.repository import open_repository
from tests.node.archive_stage import NEW_NODE, chain_of
from tests.node.cli_stage import run


def try_backup(node, location):
    return run("backup", "--data-dir", node, "--repository", location, "--json")


def back_up(node, location):
    result = try_backup(node, location)
    assert 0 == result.code, result
    return result.document


def try_restore(location, target, *options):
    return run("node", "init", "--data-dir", target, *NEW_NODE, "--from-backup", location, *options)


def restored(location, target, *options):
    """Restore a repository to a new node, and return that node's encoded blocks."""
    result = try_restore(location, target, *options)
    assert 0 == result.code, result
    return chain_of(target)


def contents(location):
    """Return every object of a repository by name."""
    objects = open_repository(str(location)).objects
    return {name: objects.read(name) for name in objects.names("")}
