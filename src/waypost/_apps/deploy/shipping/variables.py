"""The variables of an application that is deployed with ``--from``, and who may have which.

They belong to the application, and not to a release. A machine stores its share of each
``--env-file`` under the hash of that file. The record names the hash that is in force, so one write
at the end of a deploy replaces the variables on all machines, and shows who has missed the change.
The programs that a failed deploy has replaced keep its values, which only their saved files have.
"""

import hmac
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from waypost._apps.deploy import systemd_host
from waypost._apps.deploy.on_machine.digests import hashed_variables
from waypost._apps.deploy.on_machine.survey import is_placed_on, variables_of
from waypost._apps.deploy.state import MachineState
from waypost._apps.file.env_file import read_env_file
from waypost._apps.file.files import Configuration, configuration_in
from waypost._apps.file.programs import variables_in
from waypost._apps.file.saved_variables import read_saved
from waypost._apps.file.variables import Environment
from waypost._base.os.files import create_directory
from waypost._base.protocol.native.declarations import DeclaredService
from waypost.errors import Invalid

_HASH_DIGITS: Final = 16


class Share(msgspec.Struct, frozen=True):
    """The part of an ``--env-file`` that one machine has."""

    values: dict[str, str] = {}
    # All names in the file. Without them, a variable that was not sent would get its default.
    names: frozenset[str] = frozenset()
    # Where this file and the earlier ones were in the project, so that no release has them.
    paths: tuple[str, ...] = ()


def read_variables(file: Path) -> Environment:
    """Return the variables of an ``--env-file``, or raise ``Invalid``."""
    variables = read_env_file(file, {})
    if not variables and not file.is_file():
        raise Invalid(
            f"The pipe {file} has no variables, so the command that writes to it has probably "
            "failed. Check that command. To remove all variables, pass an empty file."
        )
    return variables


def hash_of(variables: Environment, key: str) -> str:
    """Return a hash that reveals nothing about the values to somebody without the key."""
    values = dict[str, str | None].fromkeys(variables)
    for name in variables:
        with suppress(Invalid):  # A line that no table uses may have any syntax.
            values[name] = variables[name]

    encoded = msgspec.json.encode(values, order="sorted")
    return hmac.digest(key.encode(), encoded, "sha256").hex()[:_HASH_DIGITS]


def share_of(
    variables: Environment,
    configuration: Configuration,
    machine: str,
    *,
    is_lead: bool,
    staying: Collection[str] = (),
) -> Share:
    """Return the variables that a machine needs for a release, without the ``paths``.

    ``staying`` has the programs that may stay on the machine, whatever the file says.
    """
    needed = needed_names(configuration, variables, machine, is_lead=is_lead)
    for program in configuration.programs.values():
        if program.identity(namespace="")[0] in staying:
            needed |= program.variable_names
    values = {name: variables[name] for name in variables if name in needed}
    return Share(values, frozenset(variables))


def needed_names(
    configuration: Configuration, variables: Environment, machine: str, *, is_lead: bool
) -> set[str]:
    """Return the names that a release may look up on a machine, whether or not they are set."""
    names = configuration.release.variable_names
    for program in configuration.programs.values():
        # The machines must agree on these two keys, whose values the registry shows anyway.
        names |= variables_in((program.table.machines, getattr(program.table, "version", "")))
        with suppress(Invalid):  # The survey reports that.
            if is_placed_on(program, variables, machine):
                names |= program.variable_names

    if is_lead:  # It applies the file, with the URLs of the webhooks.
        for written in configuration.entries.values():
            if isinstance(written.entry, DeclaredService):
                names.update(written.entry.variables.values())
    return names


def variables_in_use(state: MachineState, name: str, version: str) -> dict[str, str | None]:
    """Return the variables with which a version runs. One that is not set has the value None."""
    values = read_saved(state.saved_file(name, version, "env"), {})
    file = state.saved_file(name, version, "toml")

    with suppress(Invalid):  # An earlier build may have allowed another syntax.
        for program in configuration_in(file, file.read_text("utf-8")).programs.values():
            if program.identity(namespace="")[0] == name:
                of_unit = variables_of(Path(), Path(), name, program).keys()
                return {each: values.get(each) for each in hashed_variables(program) - of_unit}
    return {**values}


class StoredShares:
    """A machine's shares, in the folder that only root can enter."""

    def __init__(self, state_directory: Path) -> None:
        self._directory = state_directory / "variables"

    def read(self, file_hash: str) -> Share | None:
        file = self._directory / f"{file_hash}.json"
        return msgspec.json.decode(file.read_bytes(), type=Share) if file.exists() else None

    def predates(self, file_hash: str, file: Path) -> bool:
        """Return True if a share is missing, or was last given before a file was written."""
        own = self._directory / f"{file_hash}.json"
        return not own.exists() or own.stat().st_mtime_ns < file.stat().st_mtime_ns

    def paths(self) -> list[str]:
        """Return the ``paths`` of all shares."""
        shares = [self.read(file.stem) for file in self._directory.glob("*.json")]
        return [path for share in shares if share for path in share.paths]

    def store(self, file_hash: str, share: Share) -> None:
        """Add to the share of a file. The release that runs may need other parts of that file."""
        stored = self.read(file_hash) or Share()
        merged = msgspec.structs.replace(share, values=stored.values | share.values)

        create_directory(self._directory)
        encoded = msgspec.json.encode(merged, order="sorted")
        file = self._directory / f"{file_hash}.json"
        if not systemd_host.write_file(file, encoded, 0o600):
            file.touch()  # For ``predates``.

    def keep_only(self, file_hashes: Collection[str]) -> None:
        for file in self._directory.glob("*"):
            if file.stem not in file_hashes:
                file.unlink()
