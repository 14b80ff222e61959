"""The options of ``waypost run``, which are also the keys of a ``run`` table in a file."""

import re
from collections.abc import Callable
from typing import Any, Final

import click

from waypost._cli.options import (
    Word,
    address_option,
    distinct_keys,
    duration,
    json_option,
    namespace_option,
    pair,
    with_options,
)
from waypost._cli.proxy import proxy_options
from waypost._client.settings.variables import (
    HOST_VARIABLE,
    NO_PATCH_VARIABLE,
    READY_PORT_VARIABLE,
    VERSION_VARIABLE,
)
from waypost._lifecycle.settings import DRAIN_S, STREAM_S
from waypost.integrations._patches import CLIENT_PATCHES, SERVER_PATCHES, library_of

_LIBRARIES: Final = sorted(set(map(library_of, SERVER_PATCHES | CLIENT_PATCHES)))
STOP_SIGNALS: Final = ("TERM", "INT", "QUIT", "HUP", "USR1", "USR2", "WINCH")
HELP_GROUPS: Final = {
    "The instance": "--port --host --id --version --zone --weight --tag --meta --ttl",
    "Health": "--check --check-interval --check-timeout --ready-port --load-from",
    "Calls to other services": "--upstream --allow-host --upstream-ca --access-log --no-patch",
    "Mutual TLS": "--mtls --mtls-port --open",
    "Stopping": "--drain --linger --stop-signal",
}
"""The options in each section of the help. The remaining ones come first."""
_NOT_IN_FILES: Final = ("upstream", "namespace", "server", "json")
"""A file has a table of upstreams instead, and is the same for every registry and namespace."""


def _validate_paths(_: click.Context, _option: object, paths: tuple[str, ...]) -> tuple[str, ...]:
    for path in paths:
        if not re.fullmatch(r"/[!-)+-~]{0,1000}", path):
            raise click.BadParameter(
                f"{path!r} is not a path. Write one exact path without wildcards, such as /metrics."
            )
    return paths


instance_options: Final[Callable[[Callable[..., Any]], Callable[..., Any]]] = with_options(
    click.option(
        "--host",
        help=f"The host that consumers connect to. [default: ${HOST_VARIABLE}, or an address of "
        "this machine]",
    ),
    click.option(
        "--ready-port",
        type=click.IntRange(1, 65535),
        metavar="PORT",
        help="Respond on this port with 200 while the instance is ready, and otherwise with 503. "
        f"[default: ${READY_PORT_VARIABLE}, or none]",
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
    click.option(
        "--zone",
        default="",
        help="Register in this zone, and prefer it for a program's calls. [default: $WAYPOST_ZONE]",
    ),
    click.option(
        "--version",
        envvar=VERSION_VARIABLE,
        default="",
        help=f"The version of the service. [env: {VERSION_VARIABLE}]",
    ),
    click.option(
        "--ttl",
        type=duration,
        default="10s",
        show_default=True,
        help="How long the registration lasts without a heartbeat. With 0, it never expires.",
    ),
    click.option(
        "--check",
        "checks",
        multiple=True,
        metavar="KIND[=TARGET]",
        help="Add a health check: http=/PATH, tcp, grpc or grpc=SERVICE. To check another "
        "address, use :PORT, HOST:PORT or a full URL as the target. Can be repeated.",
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
    namespace_option,
    address_option,
    json_option,
)

run_options: Final[Callable[[Callable[..., Any]], Callable[..., Any]]] = with_options(
    click.option(
        "--port",
        type=int,
        help="The port to register. [default: the one that the program listens on]",
    ),
    click.option(
        "--upstream",
        multiple=True,
        metavar="VARIABLE|SERVICE:PORT",
        help="Let the program call a service through a local port. In a variable, a free port "
        "replaces a host such as orders.waypost. A variable with only a port may follow one with "
        "only a host. For fixed ports, see 'waypost proxy'. Can be repeated.",
    ),
    proxy_options,
    click.option(
        "--mtls",
        is_flag=True,
        help="Accept calls with mutual TLS, through a proxy at the instance's address. The "
        "program should listen on 127.0.0.1. Every caller is admitted until "
        "'waypost mtls NAME --enforce'.",
    ),
    click.option(
        "--mtls-port",
        type=click.IntRange(0, 65535),
        metavar="PORT",
        help="The port of that proxy, or 0 for a free one. A program that listens on all addresses "
        "needs it. [default: the program's port, or a free one on loopback]",
    ),
    click.option(
        "--open",
        "open_paths",
        multiple=True,
        metavar="PATH",
        callback=_validate_paths,
        help="A path, such as /metrics, that anyone may GET in plaintext while mutual TLS is "
        "enforced. Can be repeated.",
    ),
    click.option(
        "--linger",
        type=duration,
        default="500ms",
        show_default=True,
        help="The minimum time that the program keeps running after the drain, to serve "
        "clients that poll (see docs/how-to/rollouts.md). The last instance skips the default.",
    ),
    click.option(
        "--stop-signal",
        type=Word(STOP_SIGNALS, case_sensitive=False),
        metavar="SIGNAL",
        help="The signal that stops the program gracefully, if not TERM. Use QUIT for nginx and "
        "php-fpm, or WINCH for Apache.",
    ),
    click.option(
        "--drain",
        type=duration,
        default=f"{DRAIN_S:g}s",
        show_default=True,
        help="How long a stop waits for the requests in flight. Without this option or "
        f"--load-from, a response that is streaming gets {STREAM_S:g}s.",
    ),
    click.option(
        "--load-from",
        metavar="PATH",
        default="",
        help="The path of the llama.cpp, vLLM or SGLang metrics, such as /metrics. Instances "
        "with long queues then receive less traffic, and a shutdown waits until the queue is "
        "empty.",
    ),
    click.option(
        "--no-patch",
        type=Word([*_LIBRARIES, "all"]),
        multiple=True,
        metavar="LIBRARY",
        help=f"Leave a Python library unchanged: {', '.join(_LIBRARIES)} or all. Can be repeated. "
        f"[default: ${NO_PATCH_VARIABLE}]",
    ),
    instance_options,
)


def options_by_key() -> dict[str, click.Option]:
    """Return the option for each key that a file may have."""
    options = click.command("run")(run_options(lambda: None)).params
    keys = (each.opts[0].removeprefix("--").replace("-", "_") for each in options)
    return {
        key: option
        for key, option in zip(keys, options, strict=True)
        if isinstance(option, click.Option) and key not in _NOT_IN_FILES
    }
