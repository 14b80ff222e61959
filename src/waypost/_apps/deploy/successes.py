"""Keeps the successes of one-time jobs on disk, until a deploy has accepted them.

Before a run, the deploy writes ``UNIT.pending`` with the unit's mark. Once the job has exited with
0, its unit renames that file to ``UNIT.succeeded`` as root. No program can enter the folder. A full
disk thus fails the deploy before the job starts, and does not lose the success afterward.
"""

from collections.abc import Collection
from pathlib import Path

import msgspec

from waypost._apps.deploy import systemd_host as host
from waypost._apps.deploy.units import Mark
from waypost._base.os.files import create_directory


class Successes:
    """The successes of one application's jobs on this machine, by the names of their units."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def __contains__(self, unit: str) -> bool:
        return self._succeeded(unit).exists()

    def marks(self) -> dict[str, Mark]:
        files = sorted(self._directory.glob("*.succeeded"))
        return {file.stem: msgspec.json.decode(file.read_bytes(), type=Mark) for file in files}

    def files_of(self, unit: str) -> tuple[str, str]:
        """Return the path of a run's file before its success, and after it."""
        return str(self._pending(unit)), str(self._succeeded(unit))

    def expect(self, unit: str, mark: Mark) -> None:
        """Write the file that a unit renames when it succeeds."""
        self._write(self._pending(unit), mark)

    def add(self, unit: str, mark: Mark) -> None:
        """Store a success that its unit has not stored."""
        self._write(self._succeeded(unit), mark)

    def forget(self, unit: str) -> None:
        self._succeeded(unit).unlink(missing_ok=True)

    def expect_only(self, units: Collection[str]) -> None:
        """Delete the pending files of all other units."""
        for file in self._directory.glob("*.pending"):
            if file.stem not in units:
                file.unlink()

    def _write(self, file: Path, mark: Mark) -> None:
        create_directory(self._directory)
        host.write_file(file, msgspec.json.encode(mark), 0o600)

    def _pending(self, unit: str) -> Path:
        return self._directory / f"{unit}.pending"

    def _succeeded(self, unit: str) -> Path:
        return self._directory / f"{unit}.succeeded"
