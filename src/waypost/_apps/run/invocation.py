"""The arguments of ``waypost run`` and ``waypost register``, and the settings of their instance.

The program waits for the import of this module, so it must not import the client.
"""

import signal
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from waypost._apps.file.options import OptionValues, instance_options, validate_settings
from waypost._base.os.concealed import conceal, reveal
from waypost._base.protocol.access.connection_string import is_static, parse_connection_string
from waypost._client.lifecycle.settings import InstanceSettings, given, read_variables
from waypost.errors import WaypostError
lazy from waypost._apps.file.local_programs import LocalProgram

# A NamedTuple evaluates its annotations, which would import all the code for --file.
type _FileEntry = LocalProgram


class Invocation(NamedTuple):
    """The arguments of one ``waypost run`` or ``waypost register``."""

    name: str | None
    flags: OptionValues  # The program's options that the command line sets.
    server: str
    is_server_given: bool  # False if `server` is only the default.
    namespace: str | None  # None if the client should choose it.
    command: Sequence[str] = ()
    is_json: bool = False

    # The file in which a deploy accepts the program's version, or None for a run by hand.
    confirmation: Path | None = None

    # The entry of `--file` that describes the program, once `from_file` has read it.
    file_entry: _FileEntry | None = None

    @property
    def service(self) -> str | None:
        """The name to register, or None for a worker, a job or a program without a name."""
        is_registered = self.file_entry is None or self.file_entry.kind == "service"
        return self.name if is_registered else None

    @property
    def options(self) -> Mapping[str, Any]:
        """The program's options, with the values of ``--server`` and ``--namespace``."""
        values = self.flags if self.file_entry is None else self.file_entry.options
        return {**values, "server": self.server, "namespace": self.namespace}

    @property
    def stop_signal(self) -> int:
        """The number of ``--stop-signal``, or 0 if the option is not set."""
        name = self.options.get("stop_signal")
        return signal.Signals[f"SIG{name}"] if name else 0

    @property
    def is_deployed(self) -> bool:
        return self.confirmation is not None

    @property
    def needs_lock(self) -> bool:
        """Whether the program is a singleton. Windows has no supervisor to enforce a lock."""
        is_singleton = self.file_entry is not None and self.file_entry.is_singleton
        return is_singleton and sys.platform != "win32"


class AlreadyPrinted(Exception):
    """Ends the command with the exit code of an error that the user has already seen."""

    def __init__(self, error: WaypostError) -> None:
        self.error = error


def settings_of(service: str, invocation: Invocation) -> InstanceSettings:
    """Return the settings of the invocation's instance, or raise ``Invalid``."""
    options = invocation.options
    values = instance_options(options)
    if invocation.namespace is not None:
        values["namespace"] = invocation.namespace

    # Store --server and --version as environment variables rather than as options, because that is
    # how the program receives them. Options take precedence over variables, and would hide a
    # version that the program sets itself, as at a reload. given() drops the ones without a value.
    server = invocation.server if invocation.is_server_given else None
    variables = given({"registry": conceal(server), "version": options.get("version")})
    settings = InstanceSettings(service, values, read_variables() | variables)

    registry = settings.get("registry")
    if registry and not is_static(reveal(registry)):
        parse_connection_string(registry)  # This raises Invalid if the string is malformed.

    validate_settings(settings)  # This also covers the name, and the values from variables.
    return settings
