"""Prepares the command line, the variables and the upstreams of a program of ``waypost run``.

Every Python process of the program is instrumented through ``sitecustomize``. For any program,
``--upstream URL`` with ``URL=http://orders.waypost`` opens a port of the proxy, and gives the
program ``URL=http://127.0.0.1:PORT`` instead.

The functions return only the variables that are added to the inherited environment. Those come from
the options (``variables_from_options``), from the program's table in ``--file``
(``variables_from_file``) and from the upstreams (``prepare_launch``), in that order.
"""

import os
import socket
import sys
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from waypost._apps.file.private_ports import take_proxy_ports
from waypost._apps.file.upstreams import refuse_leaving_namespace
from waypost._apps.proxy.outbound.upstreams import (
    Upstream,
    loopback_exemptions,
    open_fixed,
    open_in_pair,
    open_in_variable,
)
from waypost._apps.proxy.serving import announcement
from waypost._apps.run.invocation import Invocation
from waypost._base.connection_files import ADDRESS_VARIABLE, in_private_file
from waypost._base.os.files import create_directory
from waypost._base.os.terminal import visible, warn
from waypost._base.protocol.access.connection_string import may_have_token
from waypost._client.lifecycle.channel import CHANNEL_VARIABLE
from waypost._client.settings.extras import require_proxy
from waypost._client.settings.variables import (
    NAMESPACE_VARIABLE,
    NO_NAMESPACE,
    NO_PATCH_VARIABLE,
    VERSION_VARIABLE,
    ZONE_VARIABLE,
)
from waypost.integrations._instrument.program import RUN_VARIABLE, python_path
lazy from waypost._apps.file.local_programs import LocalProgram

# These settings are passed as variables, so that they also apply to the program's own clients.
_VARIABLES: Final = {"version": VERSION_VARIABLE, "zone": ZONE_VARIABLE}

# The value of RUN_VARIABLE for a program that is instrumented, but not registered. It is not empty,
# because `waypost.pth` takes an empty value for a process outside `waypost run`.
_NO_SERVICE: Final = " "

# The variable that tells our `sitecustomize` that the program's own Python does not need Waypost.
_OPTIONAL_VARIABLE: Final = "_WAYPOST_OPTIONAL"


class Launch(NamedTuple):
    """A program that is ready to start."""

    command: Sequence[str]
    env: Mapping[str, str]  # The variables to add to the program's environment.
    directory: Path | None  # The working directory, or None to inherit that of this process.
    upstreams: Sequence[Upstream]

    @property
    def upstream_sockets(self) -> list[socket.socket]:
        return [listener for upstream in self.upstreams for listener in upstream.sockets]


def variables_from_options(invocation: Invocation) -> dict[str, str]:
    """Return the variables that instrument a program, and pass the options on to its clients."""
    options = invocation.options
    env = {variable: options[key] for key, variable in _VARIABLES.items() if key in options}

    # Pass on only --namespace. The program reads the other sources of a namespace by itself.
    if invocation.namespace is not None:
        env[NAMESPACE_VARIABLE] = invocation.namespace or NO_NAMESPACE
    # Do not pass on the default server, which would take precedence over the program's .env file.
    if invocation.is_server_given:
        env[ADDRESS_VARIABLE] = _without_secret(invocation.server.strip())
    if "no_patch" in options:
        env[NO_PATCH_VARIABLE] = ",".join(options["no_patch"])

    # An enclosing 'waypost run' may have set these two variables for its own service, so reset
    # them. If this program is registered too, it gets its own values just before it starts.
    env[RUN_VARIABLE] = _NO_SERVICE
    env[CHANNEL_VARIABLE] = ""

    env["PYTHONPATH"] = python_path(os.environ.get("PYTHONPATH", ""))
    return env


def _without_secret(server: str) -> str:
    """Return the program's ``$WAYPOST``, which must not contain a token.

    Debug pages and error reports show the environment, so a connection string with a token is
    passed in a private file.
    """
    if server.startswith("@"):
        return f"@{Path(server[1:]).absolute()}"  # The program may change its directory.
    return in_private_file(server) if may_have_token(server) else server


def variables_from_file(program: LocalProgram) -> dict[str, str]:
    """Return the variables for a program of a file, and create its writable folders."""
    env = {"PWD": str(program.directory)}
    if program.kind != "service":
        env["WAYPOST_SERVICE"] = program.name

    if program.table.data:
        env["STATE_DIRECTORY"] = str(program.data_folder)
        create_directory(program.data_folder)
    for path in *program.table.volumes, *program.table.temporary:
        create_directory(program.file.parent / path, 0o777)

    for key, address in program.outside.items():
        _say(f"{key} leads to {address.host}, outside Waypost.")
    return env | program.upstreams


def prepare_launch(
    command: Sequence[str],
    program: LocalProgram | None,
    variables: dict[str, str],
    upstream_arguments: Sequence[str],
) -> Launch:
    """Open the upstreams, and complete the variables and the command.

    The ``program`` of ``--file``, if there is one, has its own command.
    """
    _refuse_leaving_namespace(upstream_arguments, program, os.environ | variables)

    # Open the upstreams first, because a file's 'env' and 'command' may refer to their addresses.
    upstreams, local_addresses = _open_upstreams(upstream_arguments, os.environ | variables)
    env = variables | local_addresses

    directory = None
    if program is not None:
        env |= program.expanded_env(os.environ | env)
        # The file may have replaced PYTHONPATH, so put the folder of our sitecustomize back.
        env["PYTHONPATH"] = python_path(env["PYTHONPATH"])
        expanded = program.expanded_command(os.environ | env)
        command = expanded.words
        env |= expanded.env
        directory = program.directory

    # A file lists the services that a program calls by name. Flags show only its upstreams.
    calls_by_name = not upstreams if program is None else bool(program.table.calls)
    env[_OPTIONAL_VARIABLE] = "" if calls_by_name else "1"

    if upstreams:
        env |= loopback_exemptions(os.environ | env)
    return Launch(command, env, directory, upstreams)


def _refuse_leaving_namespace(
    arguments: Sequence[str], program: LocalProgram | None, environment: Mapping[str, str]
) -> None:
    """Check the upstreams against a namespace that comes from a flag or a variable."""
    namespace = environment.get(NAMESPACE_VARIABLE, "")
    # In an environment such as staging, /mail stands for the environment's own service.
    is_counterpart = program is not None and program.namespace == program.environment != ""
    if namespace not in ("", NO_NAMESPACE) and not is_counterpart:
        for text in arguments:
            address = text.rpartition(":")[0] if ":" in text else environment.get(text, "")
            refuse_leaving_namespace(address, namespace)


def _open_upstreams(
    arguments: Sequence[str], environment: dict[str, str]
) -> tuple[list[Upstream], dict[str, str]]:
    """Open the proxy's ports. Return the upstreams, and the variables that now lead to them."""
    if arguments:
        require_proxy()

    local_ports = take_proxy_ports(os.environ)
    upstreams: list[Upstream] = []
    local_addresses: dict[str, str] = {}
    for text, port_variable in _pair_hosts_with_ports(arguments, environment):
        if ":" in text:
            upstreams.append(open_fixed(text))
        elif port_variable is not None:
            host, port, upstream = open_in_pair(text, port_variable, environment, local_ports)
            local_addresses[text] = host
            local_addresses[port_variable] = port
            upstreams.append(upstream)
        else:
            value, opened = open_in_variable(text, environment, local_ports)
            local_addresses[text] = value
            upstreams += opened

    for upstream in upstreams:
        _say(announcement(upstream))
        if upstream.warning:
            warn(upstream.warning)
    return upstreams, local_addresses


def _pair_hosts_with_ports(
    arguments: Sequence[str], environment: Mapping[str, str]
) -> Iterator[tuple[str, str | None]]:
    """Drop repeated values of ``--upstream``, and join each host variable with its port variable.

    A variable that holds a number is the port for the variable before it. For example, with
    ``DB_PORT=5432``, the arguments ``URL, DB_HOST, DB_PORT`` give ``(URL, None)`` and
    ``(DB_HOST, DB_PORT)``.
    """
    remaining = deque(dict.fromkeys(arguments))
    while remaining:
        text = remaining.popleft()
        is_variable = ":" not in text  # Otherwise, it is SERVICE:PORT.
        is_followed_by_port = bool(remaining) and environment.get(remaining[0], "").isdecimal()
        port_variable = remaining.popleft() if is_variable and is_followed_by_port else None
        yield text, port_variable


def _say(line: str) -> None:
    """Print a line on stderr, because the program owns stdout. A closed pipe is not an error."""
    with suppress(OSError):
        sys.stderr.write(f"{visible(line)}\n")
        sys.stderr.flush()
