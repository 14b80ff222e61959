"""Runs a command that connects to a registry.

A failure is reported as one line with the attempted action, the registry address and the error.
"""

import functools
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final, Protocol
lazy import asyncio
lazy import json

import click

import waypost
from waypost._base.os.terminal import visible_json, warn
from waypost._base.protocol.access.connection_string import (
    is_static,
    parse_connection_string,
    quotable_path,
    without_token,
)
from waypost._base.protocol.access.credentials import WARN_OF_END_MS, quotable
from waypost._base.protocol.durations import format_time_left
from waypost._base.protocol.missing_sites import MissingSites
from waypost._base.protocol.native.programs import ProgramHealth, not_a_service
from waypost._cli.exits import PIPE_CLOSED, exit_code_of
from waypost._cli.options import is_json_chosen, json_option, namespace_option, server_option
from waypost._cli.requests_ahead import requests_ahead
from waypost._client.admin import connected
from waypost._client.link.connection import NodeConnection
from waypost._client.registry import core_of
from waypost._client.settings.namespace import DefaultNamespace, RememberedNames, chosen_namespace
from waypost.errors import (
    Invalid,
    Overloaded,
    UnknownInstance,
    UnknownRollout,
    UnknownService,
    WaypostError,
    did_you_mean,
    redacted,
    with_cause,
)
from waypost.model import namespace_of

Work = Coroutine[Any, Any, int | None]
NAMESPACE_SOURCES: Final = {
    "argument": "--namespace",
    "variable": "$WAYPOST_NAMESPACE",
    "connection string": "the connection string",
    "identity": "the identity",
}


class _OfService(Protocol):
    @property
    def service(self) -> str: ...


def client_command(
    what: str | Callable[[dict[str, Any]], str], *, has_namespace: bool = True
) -> Callable[[Callable[..., Work]], Callable[..., int | None]]:
    """Return a decorator that turns a coroutine function into a command callback.

    The function receives a connected ``waypost.Registry`` as its first argument. ``what`` describes
    the action for error messages of the form "Cannot <what>". It is a format string that may refer
    to the command's arguments, as in "resolve {name}", or a function of those arguments. A command
    that neither names nor lists services omits ``--namespace`` with ``has_namespace=False``.
    """

    def decorate(use: Callable[..., Work]) -> Callable[..., int | None]:
        @functools.wraps(use)
        def command(server: str, namespace: str | None = "", **arguments: Any) -> int | None:
            action = what.format(**arguments) if isinstance(what, str) else what(arguments)
            return run(_call_with_registry(server, namespace, use, arguments), action, server)

        with_options = server_option(json_option(command))
        return namespace_option(with_options) if has_namespace else with_options

    return decorate


async def _call_with_registry(
    server: str, namespace: str | None, use: Callable[..., Work], arguments: dict[str, Any]
) -> int | None:
    """Connect to the registry and call ``use``. Add a hint to an error about an unknown name."""
    # A command calls no service, so it has no traffic to report.
    async with waypost.connect(server, namespace=namespace, report_traffic=False) as registry:
        try:
            return await use(registry, **arguments)
        except (UnknownService, UnknownInstance, UnknownRollout) as error:
            message = await _explain_unknown(
                registry, error.message, arguments.get("name", ""), arguments.get("instance_id", "")
            )
            raise type(error)(message) from None


async def _explain_unknown(
    registry: waypost.Registry, message: str, name: str, instance_id: str
) -> str:
    """Return an improved ``message`` for an unknown service, instance or rollout."""
    async with requests_ahead() as ahead:
        hint = ahead.start(_nearest(registry, name, instance_id))

        # The user may have named a worker or a job instead of a service. This lookup can fail, for
        # example if the name selects another site. Its error must not hide the original one.
        programs = list[ProgramHealth]()
        if name:
            with suppress(WaypostError):
                programs = await core_of(registry).programs(name)

        if programs:
            return not_a_service(programs[0].name, programs[0].kind)
        return message + await hint


async def _nearest(registry: waypost.Registry, service: str, instance_id: str) -> str:
    """Return a hint that suggests a similar name or another site, or "" if there is none."""
    async with requests_ahead() as ahead:
        listed = ahead.start(registry.services())
        resolved = ahead.start(registry.resolve(service, health="any"))

        if instance_id and core_of(registry).site_names:
            try:
                records = (await resolved).records
            except MissingSites:
                return ""
            for record in records:
                if record.site and record.instance.id == instance_id:
                    return (
                        f" The instance is registered at site {record.site}. Use --server to "
                        "connect to a node at that site."
                    )

        services = {summary.shown_service for summary in (await listed).services}
        namespace = core_of(registry).namespace
        full_name = namespace.qualify(service) if service else ""
        if full_name in services:
            instances = (await resolved).instances
            return did_you_mean(instance_id, [instance.id for instance in instances])

    hint = did_you_mean(full_name, services)
    was_namespace_added = full_name.endswith(f"/{service}")
    if was_namespace_added:
        source = NAMESPACE_SOURCES[namespace.source]
        return f" The name means {full_name!r}, because of the namespace from {source}.{hint}"
    return hint


@asynccontextmanager
async def admin_connection(
    server: str, namespace_option: str | None
) -> AsyncGenerator[tuple[NodeConnection, DefaultNamespace]]:
    """Yield a connection and the default namespace, for a command that has no ``Registry``."""
    name, source = chosen_namespace(namespace_option)
    async with connected(server) as node:
        namespace = DefaultNamespace(name, source, node.registry, RememberedNames(None))
        namespace.connected(node.registry, node.welcome)

        left_ms = node.welcome.token_left_ms
        is_renewed = node.registry is not None and node.registry.jwt_file is not None
        if 0 < left_ms <= WARN_OF_END_MS and not is_renewed:
            left = format_time_left(left_ms)
            warn(f"The token in $WAYPOST expires in {left}. Ask an admin for a new one.")

        yield node, namespace


def in_namespace[Item: _OfService](registry: waypost.Registry, items: Iterable[Item]) -> list[Item]:
    """Return the items of a list that are in the default namespace, or all if there is none."""
    return [item for item in items if is_listed(registry, item.service)]


def is_listed(registry: waypost.Registry, service: str) -> bool:
    """Return True if a list shows a service. The client must have connected."""
    return core_of(registry).namespace.name in ("", namespace_of(service))


def namespace_notes(registry: waypost.Registry, verb: str = "shown") -> list[str]:
    """Return a note if a command covers only one namespace. The client must have connected."""
    name = core_of(registry).namespace.name
    return [f"Only the namespace {name} is {verb}. Use --namespace / for all."] if name else []


def run(work: Work, what: str, server: str) -> int | None:
    """Run a command's coroutine, report any ``WaypostError``, and return the exit code."""
    try:
        return asyncio.run(work)
    except WaypostError as error:
        return report_failure(error, what, server)
    except BrokenPipeError:
        # The process that was reading our output, such as `head`, has closed the pipe.
        return PIPE_CLOSED


def shown_server(server: str) -> str:
    """Return the registry addresses from a --server value for display, without the token.

    If the value has the form ``@path``, the addresses are read from that file. Whatever may be a
    misplaced token is masked, and a malformed value is omitted.
    """
    try:
        parsed = parse_connection_string(server)
    except WaypostError:
        if server.startswith("@"):
            path = Path(server[1:])
            shown = quotable_path(path)
            return server if shown == str(path) else f"@{shown}"
        return quotable(without_token(server)) if is_static(server) else ""

    text = ",".join(map(str, parsed.addresses)) if parsed.file else without_token(server)
    return text if parsed.token else quotable(text)


def report_failure(error: WaypostError, what: str, server: str) -> int:
    """Print an error to stderr and return the matching exit code."""
    if is_json_chosen():
        report: dict[str, object] = {
            "code": error.code,
            "message": error.message,
            "retryable": error.retryable,
            "what": redacted(what),
            "server": shown_server(server),
        }
        if isinstance(error, Invalid):
            report["field"] = error.field
        if isinstance(error, Overloaded):
            report["retry_after"] = error.retry_after
        click.echo(visible_json(json.dumps({"error": report})), err=True)
    else:
        addresses = list[str]()
        with suppress(WaypostError):  # Any part of a malformed value may be a token.
            addresses = [quotable(str(each)) for each in parse_connection_string(server).addresses]
        is_named = all(address in error.message for address in addresses)
        where = "" if is_named else f" at {','.join(addresses)}"
        warn(with_cause(f"Cannot {what}{where}", error.message))
    return exit_code_of(error)
