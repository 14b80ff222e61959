"""The ``waypost proxy`` command."""

import os
from collections.abc import Sequence
from typing import Any
lazy import asyncio

import click

from waypost._apps.proxy.outbound.upstreams import LOOPBACK, Upstream, open_fixed
from waypost._apps.proxy.serving import access_log_variables, announcement, serving
from waypost._base.os.terminal import warn
from waypost._cli.options import (
    address_option,
    is_json_chosen,
    json_option,
    namespace_option,
)
from waypost._cli.run_options import program_options
from waypost._client.settings.extras import require_proxy
lazy from waypost._apps.client_log import log_events, log_warnings
lazy from waypost._apps.proxy.server import Proxy
lazy from waypost._base.os import signals
lazy from waypost._base.os.systemd import notify_systemd
lazy from waypost._cli.output import print_event
lazy from waypost._client.settings.options import connect_options


@click.command()
@click.argument("upstream", nargs=-1, required=True)
@click.option(
    "--host",
    default=LOOPBACK,
    show_default=True,
    metavar="ADDRESS",
    help="The address to listen on. Any program that can reach it can call the services.",
)
@click.option(
    "--name",
    envvar="WAYPOST_SERVICE",
    default="proxy",
    help="The caller's name in the dependency graph. A token's identity takes its place. "
    "[env: WAYPOST_SERVICE; default: proxy]",
)
@program_options("proxy")
@namespace_option
@address_option
@json_option
def proxy(upstream: tuple[str, ...], host: str, name: str, **options: Any) -> None:
    """Listen on a local port for each UPSTREAM, and balance its calls over a service's instances.

    \b
    orders:9000           HTTP, gRPC and WebSockets, balanced per request
    https://orders:9000   the same, with TLS between the proxy and the instances
    tcp://redis:6379      any other protocol, balanced per connection

    To start a program together with its proxy, use 'waypost run --upstream'.
    """

    async def wait_for_stop(server: Proxy, listeners: Sequence[Upstream]) -> None:
        signals.on_signals({*signals.STOP, *signals.HANGUP}, lambda _: server.stop())
        for listener in listeners:
            print_event(
                announcement(listener),
                "listening",
                address=listener.address,
                service=listener.host,
                scheme=listener.scheme,
            )
            if listener.warning:
                warn(listener.warning)
        notify_systemd("READY=1")
        await asyncio.wrap_future(server.ended)

    require_proxy()
    os.environ |= access_log_variables(options, is_json=is_json_chosen())
    log_warnings()
    log_events()

    # This call only validates the settings.
    connect_options(options["server"], namespace=options["namespace"])

    # '--host "$HOST"' is empty if the variable is unset. That must not listen on all addresses.
    listeners = [open_fixed(text, host or LOOPBACK) for text in upstream]
    with serving(listeners, name, options) as server:
        asyncio.run(wait_for_stop(server, listeners))
