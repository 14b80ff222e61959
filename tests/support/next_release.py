"""Imitate a later release of Waypost that supports one more cluster version.

Upgrades involve two releases, and only one exists at a time. The imitation also shows that adding a
version needs no more changes than design/recipes.md lists.
"""

import os
import shutil
import sys
from pathlib import Path

import pytest

import waypost
from waypost._base.protocol.versions import NEWEST

NEXT_VERSION = NEWEST + 1
_IMPORT = "from waypost._base.protocol.native.commands import NextEvent"
_EDITS = (
    ("_base/protocol/versions.py", "\nclass Build(", f"NEWEST = {NEXT_VERSION}\nclass Build("),
    (
        "_base/protocol/native/commands.py",
        "\nclass ActFor(",
        (
            "class NextEvent(FireEvent, frozen=True, array_like=True, tag=999):\n"
            f"    SINCE_VERSION = {NEXT_VERSION}\n"
            "class ActFor("
        ),
    ),
    ("_base/protocol/native/commands.py", "    | ActFor\n", "    | ActFor\n    | NextEvent\n"),
    (
        "_server/catalog/apply.py",
        "\nCOMMANDS: Final[dict[type, _Handler]] = {",
        f"\n{_IMPORT}\nCOMMANDS = {{NextEvent: events.fire_event}} | {{",
    ),
    ("_compat/consul/events.py", "import FireEvent", "import NextEvent as FireEvent"),
)


def build_next_release(directory: Path) -> dict[str, str]:
    """Write the next release to a directory, and return the environment that selects it.

    The release has one new command, which it writes for Consul's ``PUT /v1/event/fire/NAME``.
    """
    package = directory / "waypost"
    shutil.copytree(Path(waypost.__file__).parent, package)
    (package / "_base/protocol/commit.txt").write_text("next")
    for name, old, new in _EDITS:
        source = (package / name).read_text()
        assert source.count(old) == 1, f"{name} no longer contains {old!r}. Update _EDITS."
        (package / name).write_text(source.replace(old, new))
    paths = [str(directory), *filter(None, [os.environ.get("PYTHONPATH")])]
    return {"PYTHONPATH": os.pathsep.join(paths)}


def support_next_version(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the nodes that start later in this process support ``NEXT_VERSION``."""
    for name, module in list(sys.modules.items()):
        if name.startswith("waypost.") and vars(module).get("NEWEST") == NEWEST:
            monkeypatch.setattr(module, "NEWEST", NEXT_VERSION)
