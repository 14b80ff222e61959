"""How a command asks a registry, and how it reports a failure.

A failure is one line that names what was asked, the registry, and what to do next.
"""

import functools
from collections.abc import Callable, Coroutine
from typing import Any

import click

import waypost
from waypost._cli.exits import PIPE_CLOSED, exit_code_of
from waypost._cli.options import json_option, server_option
from waypost._cli.output import is_json_chosen
from waypost._cli.terminal import visible_json, warn
from waypost._client.registry import core_of
from waypost._protocol.connection_string import without_token
from waypost.errors import (
    Invalid,
    Overloaded,
    UnknownInstance,
    UnknownService,
    WaypostError,
    did_you_mean,
)

Work = Coroutine[Any, Any, int | None]


def client_command(what: str) -> Callable[[Callable[..., Work]], Callable[..., int | None]]:
    """Make a command of a coroutine that takes a ``waypost.Registry`` before its arguments.

    ``what`` completes the sentence "cannot ..." and may name the command's arguments in braces.
    """

    def decorate(use: Callable[..., Work]) -> Callable[..., int | None]:
        @server_option
        @json_option
        @functools.wraps(use)
        def command(server: str, **arguments: Any) -> int | None:
            return run(_connected(server, use, arguments), what.format(**arguments), server)

        return command

    return decorate


async def _connected(
    server: str, use: Callable[..., Work], arguments: dict[str, Any]
) -> int | None:
    async with waypost.connect(server) as registry:
        try:
            return await use(registry, **arguments)
        except (UnknownService, UnknownInstance) as error:
            name, instance_id = arguments.get("name", ""), arguments.get("instance_id", "")
            hint = await _nearest(registry, name, instance_id)
            raise type(error)(error.message + hint) from None


async def _nearest(registry: "waypost.Registry", service: str, instance_id: str) -> str:
    """The service or the instance that was probably meant, as the end of a sentence."""
    if instance_id and core_of(registry).site_names:
        for record in (await registry.resolve(service, health="any")).records:
            if record.site and record.instance.id == instance_id:
                return f"; it is registered at site {record.site}: name a node there with --server"
    services = {each.shown_service for each in (await registry.services()).services}
    if service not in services:
        return did_you_mean(service, services)
    instances = (await registry.resolve(service, health="any")).instances
    return did_you_mean(instance_id, [instance.id for instance in instances])


def run(work: Work, what: str, server: str) -> int | None:
    """Run what asks the registry at ``server``; returns its exit code, or that of its failure."""
    import asyncio

    try:
        return asyncio.run(work)
    except WaypostError as error:
        return report_failure(error, what, server)
    except BrokenPipeError:
        return PIPE_CLOSED  # whoever read the output has had enough


def report_failure(error: WaypostError, what: str, server: str) -> int:
    """Print on stderr what failed; returns the exit code."""
    server = without_token(server)
    if is_json_chosen():
        import json

        report: dict[str, object] = {
            "code": error.code,
            "message": error.message,
            "retryable": error.retryable,
            "what": what,
            "server": server,
        }
        if isinstance(error, Invalid):
            report["field"] = error.field
        if isinstance(error, Overloaded):
            report["retry_after"] = error.retry_after
        click.echo(visible_json(json.dumps({"error": report})), err=True)
    else:
        warn(f"cannot {what} at {server}: {error.message}")
    return exit_code_of(error)


def log_warnings() -> None:
    """Print the warnings of the client library on stderr."""
    import logging

    from waypost._cli.serve.log import OneLine

    handler = logging.StreamHandler()
    handler.setFormatter(OneLine("waypost: %(message)s"))
    logging.getLogger("waypost").addHandler(handler)


def log_events() -> None:
    """From now on, also print when the connection is lost and when it is back."""
    import logging

    logging.getLogger("waypost").setLevel(logging.INFO)
