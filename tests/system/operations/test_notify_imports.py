"""Only a node that sends notifications pays for their modules."""

import re
from pathlib import Path

from tests.support.processes import NodeProcess

NOTIFIER = "waypost._server.features.notifier"


def modules_of_node(directory: Path, *options: str) -> set[str]:
    """Return the modules that a node imports from its start to its exit."""
    environment = {"PYTHONPROFILEIMPORTTIME": "1"}
    with NodeProcess(*options, directory=directory, environment=environment) as node:
        node.stop()
    return set(re.findall(r"^import time:.*\| +([\w.]+)$", node.process.err, re.MULTILINE))


def test_only_the_option_imports_the_notifier(tmp_path: Path) -> None:
    url_file = tmp_path / "url"
    url_file.write_text("json://127.0.0.1")

    plain = modules_of_node(tmp_path / "plain")
    notifying = modules_of_node(tmp_path / "notifying", "--notify-url-file", str(url_file))

    assert f"{NOTIFIER}.rounds" in notifying
    assert not [name for name in plain if name.startswith(NOTIFIER)]
    assert "apprise" not in plain | notifying  # It runs in a process of its own.
