"""Chooses the PATH of an application's programs and of its build.

The PATH ends with the folder of Waypost's Python, which has the only ``python`` on some systems.
An upgrade installs Waypost in a new folder, with other libraries and perhaps another Python. An
application therefore keeps the folder that its units have, for as long as that exists.
"""

import re
import sys
from pathlib import Path
from typing import Final

from waypost._apps.deploy import units
from waypost._apps.deploy.on_machine.unit_files import marked_units
from waypost._apps.deploy.state import MachineState

_SYSTEM_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_LAST_FOLDER: Final = re.compile(r"^Environment=PATH=.*:(.+)$", re.MULTILINE)


def search_path_of(release: Path, python_folder: Path) -> str:
    return f"{release}/.venv/bin:{_SYSTEM_PATH}:{python_folder}"


def python_folder_of(root: Path, source: str) -> Path:
    """Return the last folder of an application's PATH, on the machine below ``root``."""
    texts = [text for _, _, text in marked_units(root / "etc/systemd/system")]
    saved_units = sorted(MachineState(root, source).directory.glob("*.unit"))
    texts += [file.read_text("utf-8") for file in saved_units]

    for text in texts:
        mark = units.mark_in(text)
        match = _LAST_FOLDER.search(text)
        if mark and mark.source == source and match and Path(match[1]).is_dir():
            return Path(match[1])
    return Path(sys.executable).parent
