"""The files that a deploy keeps on a machine for one application, apart from the units.

docs/reference/stability.md lists them. A later build of Waypost must be able to read all of them,
and a program that still runs the previous release must be able to read its confirmation.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from waypost._apps.deploy import systemd_host
from waypost._apps.deploy.manifests import Manifests
from waypost._apps.deploy.messages import Inheritance
from waypost._apps.deploy.successes import Successes
from waypost._apps.deploy.units import Mark
from waypost._base.os.files import create_directory
from waypost._base.protocol.native.applications import ApplicationRecord, Confirmation
from waypost.errors import Rejected

# The format of a deploy's files on a machine. `migration` describes the earlier ones.
FORMAT: Final = 3
# The name of the directories in /var/lib, which only root can enter, and in /etc.
STATE_NAME: Final = "waypost-deploy"


class MachineState:
    """The files of one application, below ``root``."""

    def __init__(self, root: Path, source: str) -> None:
        # The folder that only root can enter.
        self.directory = root / "var/lib" / STATE_NAME / source

        self._public = root / "etc" / STATE_NAME / source
        self.manifests = Manifests(self.directory / "manifests")
        self.successes = Successes(self.directory / "runs")

    def inheritance(self) -> Inheritance | None:
        """Return the stored inheritance, or None if the files have not been migrated yet.

        Raises:
            Rejected: The files have a later format.
        """
        number = int(_text_of(self.directory / "format") or 0)
        if number > FORMAT:
            raise Rejected(
                f"A later Waypost has written {self.directory}, in format {number}. Install that "
                "version again."
            )
        if not number:
            return None

        text = _text_of(self.directory / "inheritance.json")
        return msgspec.json.decode(text, type=Inheritance) if text else Inheritance()

    def create(self, key: str, inheritance: Inheritance) -> None:
        """Bring the files into the current format. ``key`` is "" unless this machine has one."""
        self.create_private_directory()
        for directory in self._public.parent, self._public:
            create_directory(directory, 0o755)

        if key:
            systemd_host.write_file(self.directory / "key", key, 0o600)

        if self.inheritance() is None:
            if inheritance != Inheritance():
                encoded = msgspec.json.encode(inheritance)
                systemd_host.write_file(self.directory / "inheritance.json", encoded, 0o600)
            systemd_host.write_file(self.directory / "format", f"{FORMAT}\n", 0o600)

    def create_private_directory(self) -> None:
        for directory in self.directory.parent, self.directory:
            create_directory(directory)

    def key(self) -> str:
        """Return the secret key from which versions are derived, or "" if none is stored."""
        return _text_of(self.directory / "key")

    def record_copy(self) -> ApplicationRecord | None:
        text = _text_of(self.directory / "record.json")
        return msgspec.json.decode(text, type=ApplicationRecord) if text else None

    def store_copy(self, record: ApplicationRecord) -> None:
        systemd_host.write_file(self.directory / "record.json", msgspec.json.encode(record), 0o600)

    def token_file(self, program: str) -> Path:
        return self.directory / f"{program}.token"

    def token(self, program: str) -> str:
        return _text_of(self.token_file(program)).removeprefix("WAYPOST=").strip()

    def store_token(self, program: str, connection_string: str) -> None:
        systemd_host.write_file(self.token_file(program), f"WAYPOST={connection_string}\n", 0o600)

    def delete_tokens(self) -> None:
        for file in self.directory.glob("*.token"):
            file.unlink()

    def store_program(self, mark: Mark) -> None:
        """Store which application a program belongs to, because its log outlives its units."""
        stored = Mark(mark.source, mark.program, namespace=mark.namespace)
        systemd_host.write_file(
            self.directory / f"{mark.program}.owner", msgspec.json.encode(stored), 0o600
        )

    def saved_file(self, program: str, version: str, suffix: str) -> Path:
        """Return the path of a version's copy of services.toml, of .env or of a job's unit."""
        return self.directory / f"{program}@{version}.{suffix}"

    def confirmation_file(self, program: str, version: str) -> Path:
        return self._public / f"{program}@{version}.json"

    def confirmation(self, program: str, version: str) -> Confirmation | None:
        text = _text_of(self.confirmation_file(program, version))
        return msgspec.json.decode(text, type=Confirmation) if text else None

    def store_confirmation(self, confirmation: Confirmation) -> None:
        file = self.confirmation_file(confirmation.program, confirmation.version)
        systemd_host.write_file(file, msgspec.json.encode(confirmation))

    def keep_only(self, versions: Iterable[tuple[str, str]]) -> None:
        """Delete the files of each version that is not among the (program, version) pairs."""
        stems = {f"{program}@{version}" for program, version in versions}
        for file in *self.directory.glob("*@*"), *self._public.glob("*@*"):
            if file.stem not in stems:
                file.unlink()


def stored_copies(root: Path) -> list[ApplicationRecord]:
    """Return this machine's copies of the records of all applications.

    Raises:
        OSError: They cannot be read, as without root.
    """
    directory = root / "var/lib" / STATE_NAME
    folders = sorted(directory.iterdir()) if directory.exists() else []
    copies = [MachineState(root, folder.name).record_copy() for folder in folders]
    return [copy for copy in copies if copy is not None]


def stored_programs(root: Path) -> list[Mark]:
    """Return the programs that ``store_program`` has stored, of all applications."""
    files = sorted(root.glob(f"var/lib/{STATE_NAME}/*/*.owner"))
    return [msgspec.json.decode(file.read_bytes(), type=Mark) for file in files]


def _text_of(file: Path) -> str:
    return file.read_text("utf-8") if file.exists() else ""
