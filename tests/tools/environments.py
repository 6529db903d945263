"""Virtual environments that link to the libraries of the tests, so that nothing is downloaded."""

import importlib.metadata
import sysconfig
import venv
from pathlib import Path

from tools.packages import run


def link_libraries(site_packages):
    """Link all libraries except ours. Another pytest plugin would hide the assertion warning."""
    plugins = {each.dist.name for each in importlib.metadata.entry_points(group="pytest11")}
    hidden = tuple(f"{name.replace('-', '_')}-" for name in plugins)
    for entry in Path(sysconfig.get_path("purelib")).iterdir():
        if not entry.name.startswith((*hidden, "__")) and "bitnexus" not in entry.name:
            (site_packages / entry.name).symlink_to(entry)


def new_environment(directory):
    venv.create(directory / "environment", symlinks=True)
    link_libraries(*directory.glob("environment/lib/python*/site-packages"))
    return directory / "environment" / "bin"


def pip(programs, *arguments):
    run(programs / "python", "-m", "pip", "--quiet", *arguments, directory=programs)
