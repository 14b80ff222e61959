"""The ``waypost register`` command, and the options that it shares with ``waypost run``."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import click
import msgspec

import waypost
from waypost._cli.client_calls import log_warnings, run
from waypost._cli.options import (
    address_option,
    distinct_keys,
    duration,
    json_option,
    namespace_option,
    pair,
    with_options,
)
from waypost._cli.run.provider import Provider
from waypost._client.check import complete_checks
from waypost._client.desired_state import PLACEHOLDER_PORT
from waypost._client.options import VERSION_VARIABLE
from waypost.errors import Invalid


def _json_file(path: str) -> dict[str, Any]:
    try:
        return msgspec.json.decode(Path(path).read_bytes(), type=dict[str, Any])
    except (OSError, msgspec.DecodeError) as error:
        raise click.BadParameter(
            f"Cannot read the file ({error}). It must contain a single JSON object."
        ) from None


instance_options: Final[Callable[[Callable[..., Any]], Callable[..., Any]]] = with_options(
    click.option(
        "--host",
        help="The host that consumers connect to. [default: this machine's address as seen by "
        "the registry]",
    ),
    click.option(
        "--id", help="The instance id. [default: derived from the machine and the address]"
    ),
    click.option(
        "--weight", type=float, help="The instance's share of traffic relative to other instances."
    ),
    click.option(
        "--tag", "tags", multiple=True, help="A tag that consumers can filter by. Can be repeated."
    ),
    click.option(
        "--meta",
        type=pair,
        callback=distinct_keys,
        metavar="KEY=VALUE",
        multiple=True,
        help="A metadata entry. Can be repeated.",
    ),
    click.option("--zone", default="", help="The zone that the instance runs in."),
    click.option(
        "--version",
        envvar=VERSION_VARIABLE,
        default="",
        help=f"The version of the service. [env: {VERSION_VARIABLE}]",
    ),
    click.option(
        "--lane",
        default="",
        help="Register in this lane, and mark a program's calls with it. [default: $WAYPOST_LANE]",
    ),
    click.option(
        "--ttl",
        type=duration,
        default="10s",
        show_default=True,
        help="How long the registration lasts without a heartbeat. With 0, it never expires.",
    ),
    click.option(
        "--drain",
        type=duration,
        # Generated responses are long, so use most of the 30 seconds that Kubernetes allows.
        default="25s",
        show_default=True,
        help="On shutdown, how long to wait for consumers to confirm the drain and for the "
        "program's requests in flight to finish.",
    ),
    click.option(
        "--check",
        "checks",
        multiple=True,
        metavar="KIND[=TARGET]",
        help="Add a health check: http=/PATH, mcp=/PATH, tcp, grpc or grpc=SERVICE. To check "
        "another address, use :PORT, HOST:PORT or a full URL as the target. Can be repeated.",
    ),
    click.option(
        "--check-interval",
        type=duration,
        default="10s",
        show_default=True,
        help="The time between health checks.",
    ),
    click.option(
        "--check-timeout",
        type=duration,
        default="0",
        help="The timeout of each health check. [default: 10s, or the interval if shorter]",
    ),
    click.option(
        "--mcp",
        type=_json_file,
        metavar="FILE",
        help="The server.json file, if the instance is an MCP server.",
    ),
    click.option(
        "--a2a",
        type=_json_file,
        metavar="FILE",
        help="The agent card, if the instance is an A2A agent.",
    ),
    click.option(
        "--load-from",
        metavar="PATH",
        default="",
        help="The path of the llama.cpp, vLLM or SGLang metrics, such as /metrics. Instances "
        "with long queues then receive less traffic, and a shutdown waits until the queue is "
        "empty.",
    ),
    namespace_option,
    address_option,
    json_option,
)


@click.command(short_help="Register an address as an instance.")
@click.argument("name")
@click.option("--port", type=int, required=True, help="The port that the service listens on.")
@instance_options
def register(
    name: str, drain: float, load_from: str, namespace: str | None, server: str, **options: Any
) -> int | None:
    """Register an instance of the service NAME for as long as this command runs.

    With --ttl 0, the instance is permanent and the command exits. To start and register a program,
    use 'waypost run'.

    \b
    Exit codes: 0 stopped and deregistered, 3 registry unavailable,
    4 request rejected or id taken over by another instance.
    """
    details = instance_details(**options)
    provider = Provider(name, namespace, details, drain_s=drain, load_from=load_from)
    provider.validate()
    log_warnings()
    return run(provider.run(server), f"register {name!r}", server)


def instance_details(
    checks: Sequence[str], check_interval: float, check_timeout: float, **details: Any
) -> dict[str, Any]:
    """Convert the values of the options to the keyword arguments of ``Registry.register``."""
    parsed = _checks(checks, check_interval, check_timeout, details["port"] or PLACEHOLDER_PORT)
    return details | {"meta": dict(details["meta"]), "checks": parsed}


def _checks(
    texts: Sequence[str], interval: float, timeout: float, port: int
) -> list[waypost.Check] | None:
    """Parse and validate the ``--check`` values. Return None if there are none."""
    if not texts:
        return None
    checks = [_check(text, interval, timeout) for text in texts]
    try:
        # This call only validates the checks, so its result is discarded.
        complete_checks(checks, waypost.Instance("", "", "127.0.0.1", port))
    except Invalid as error:
        is_time = error.field in ("check.interval", "check.timeout")
        option = f"--{error.field.replace('.', '-')}" if is_time else "--check"
        raise click.BadParameter(error.message, param_hint=option) from error
    return checks


def _check(text: str, interval: float, timeout: float) -> waypost.Check:
    kind, equals, target = text.partition("=")
    if kind not in ("http", "tcp", "grpc", "mcp") or (equals and not target):
        raise click.BadParameter(
            f"{text!r} is not a valid health check. Use http=/PATH, tcp or grpc=SERVICE, as in "
            "--check http=/health.",
            param_hint="--check",
        )
    if kind == "http":
        target = target or "/"
    elif kind == "mcp":
        target = target or "/mcp"
    elif kind == "grpc" and target and not {":", "/"} & set(target):
        target = f"/{target}"
    what: dict[str, Any] = {kind: target or True}
    return waypost.Check(**what, interval=interval, timeout=timeout)
