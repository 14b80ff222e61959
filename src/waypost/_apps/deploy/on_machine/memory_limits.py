"""Explains the effect of a program's ``memory`` on this machine. ``units`` sets the limit."""

import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from waypost._apps.deploy.on_machine.survey import ReleaseFolder
from waypost._apps.deploy.on_machine.unit_files import UnitFiles
from waypost._apps.deploy.systemd_host import KILL_ENDINGS
from waypost._apps.file.programs import FileProgram

_LIMIT: Final = re.compile(r"^\s*MemoryMax\s*=", re.MULTILINE)


def warnings(release: ReleaseFolder, files: UnitFiles, root: Path) -> Iterator[str]:
    """Yield a sentence for each reason why a limit in the file has no effect here."""
    limited = [name for name, program in release.programs.items() if program.memory_bytes]
    if limited and not _has_controller(root):
        yield (
            f"The memory of {', '.join(limited)} is not limited, because Linux has no memory "
            "controller here. Enable it, usually with cgroup_enable=memory on its command line."
        )

    for name in limited:
        for drop_in in sorted(files.directory.glob(f"{files.account(name)}@.service.d/*.conf")):
            if drop_in.is_file() and _LIMIT.search(drop_in.read_text(errors="replace")):
                yield (
                    f"{Path('/', drop_in.relative_to(root))} overrides the memory of {name}. "
                    "Remove its MemoryMax, and run 'systemctl daemon-reload'."
                )


def _has_controller(root: Path) -> bool:
    """Return False if systemd would silently ignore a limit."""
    with suppress(FileNotFoundError):
        return "memory" in (root / "sys/fs/cgroup/cgroup.controllers").read_text().split()
    return (root / "sys/fs/cgroup/memory").is_dir()  # The first version of cgroups.


def with_limit(ending: str, program: FileProgram) -> str:
    """Add the program's limit to a phrase such as "ran out of memory", if it may be the cause."""
    if program.memory_bytes is None:
        return ending

    limit = f'its limit (memory = "{program.table.memory}")'
    if "ran out of memory" in ending:
        return f"{ending} under {limit}"
    # With the first version of cgroups, systemd does not learn the cause of a kill.
    return f"{ending}, probably at {limit}," if ending in KILL_ENDINGS else ending
