"""The ``waypost agent`` command, which serves Consul, DNS and xDS on one machine."""

import asyncio
import contextlib
import errno
import gc
import json
import signal
import socket
import sys
from ipaddress import ip_network
from pathlib import Path
from typing import Any

import click

from waypost._base.net.event_loop import new_event_loop
from waypost._base.os import signals
from waypost._base.os.open_files import raise_files_max
from waypost._base.os.stderr_log import log_to_stderr
from waypost._base.os.systemd import notify_systemd
from waypost._base.os.terminal import warn
from waypost._base.protocol.access.connection_string import parse_connection_string
from waypost._cli import exits
from waypost._cli.option_rules import Needs, with_rules
from waypost._cli.options import PORT, address_option
from waypost._cli.port_holder import listen_problem
from waypost._cli.secret_output import warn_if_exposed
from waypost._compat.agent.app import Agent, AgentConfig
from waypost._server.transport.allowed_addresses import Network


def _networks(text: str) -> tuple[Network, ...]:
    return tuple(
        ip_network(network.strip(), strict=False) for network in text.split(",") if network
    )


@with_rules(Needs("--default-token-from", "--default-token-file"))
@click.command()
@address_option
@click.option(
    "--name",
    default=socket.gethostname,
    metavar="MACHINE",
    help="The name of this machine in the catalog. [default: the host name]",
)
@click.option(
    "--namespace",
    default="",
    envvar="WAYPOST_NAMESPACE",
    metavar="NAME",
    help="The default namespace of the clients, unless their own token has one. [default: "
    "$WAYPOST_NAMESPACE, or else that of the connection string or the agent's identity]",
)
@click.option(
    "--advertise",
    default="",
    metavar="HOST",
    help="The address of services that register without one. [default: the address from which "
    "the agent reaches the registry]",
)
@click.option(
    "--host",
    default="127.0.0.1",
    show_default=True,
    help="The address to listen on, in addition to 127.0.0.1. Use it to serve containers.",
)
@click.option("--http-port", type=PORT, default=8500, show_default=True, help="The port for HTTP.")
@click.option("--dns-port", type=PORT, default=8600, show_default=True, help="The port for DNS.")
@click.option(
    "--xds-port",
    type=PORT,
    metavar="PORT",
    help="The port for gRPC clients and Envoy, usually 8502. Disabled by default. Requires the xds "
    "extra, and nodes that run with '--with xds'.",
)
@click.option(
    "--default-token-file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Use the token or connection string in FILE for loopback requests that have no token.",
)
@click.option(
    "--default-token-from",
    type=_networks,
    default="",
    metavar="CIDR[,CIDR]",
    help="Also use the default token for clients in these networks, such as a container network.",
)
@click.option(
    "--tokens-from",
    type=_networks,
    default="",
    metavar="CIDR[,CIDR]",
    help="Also accept the clients' own tokens, without TLS, from these networks of this machine.",
)
@click.option(
    "--check-allow",
    type=_networks,
    default="",
    metavar="CIDR[,CIDR]",
    help="Let any client's health checks connect to these networks. By default, a client that is "
    "not on this machine can check only its own address.",
)
@click.option(
    "--public-name",
    "public_names",
    multiple=True,
    metavar="NAME",
    help="Accept HTTP requests for this DNS name, and use the default token for them. Can be "
    "repeated.",
)
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    help="Save the agent's id, registrations and cache here, so that they survive a restart.",
)
@click.option("-v", "--verbose", is_flag=True, help="Include debug messages in the log.")
def agent(server: str, verbose: bool, **options: Any) -> int:
    """Run an agent, for software that expects a Consul agent on every machine.

    The agent serves the Consul API, DNS and xDS, runs this machine's health checks, and reports
    that the machine is alive. The nodes must run with '--with consul'.

    If the output is not a terminal, the agent prints one line of JSON when it is ready.
    Stopping the agent does not remove its machine. To remove it afterward, run
    'waypost deregister --machine'.

    \b
        waypost allow web-1 --agent web-1     (as an admin)
        WAYPOST=... waypost agent             (on the machine web-1)

    \b
    Exit codes: 0 stopped or left, 4 token rejected, 64 usage error, 65 corrupt data,
    71 cannot listen on the address.
    """
    config = AgentConfig(registry=parse_connection_string(server), **options)
    warn_if_exposed(config.registry.jwt_file or config.registry.file, config.default_token_file)
    log_to_stderr(verbose=verbose)
    raise_files_max()
    gc.freeze()  # The modules are loaded now, and later collections can skip their objects.

    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        try:
            runner.run(_run(config))
        except OSError as error:
            if error.filename is not None:  # The error concerns a file, not a port.
                raise
            ports = {
                "--http-port": config.http_port,
                "--dns-port": config.dns_port,
                "--xds-port": config.xds_port,
            }
            warn(listen_problem(error, config.host, ports))
            if error.errno == errno.EADDRINUSE:
                warn(
                    "A node on this machine needs other ports than the agent. "
                    "See docs/compat/agent.md."
                )
            return exits.CANNOT_LISTEN
    return exits.OK


async def _run(config: AgentConfig) -> None:
    running = Agent(config)
    stopping = asyncio.Event()
    signals.on_signals(signals.STOP, lambda _: stopping.set())
    for number in signals.HANGUP:
        signal.signal(number, signal.SIG_IGN)

    try:
        await running.start()
        with contextlib.suppress(OSError):
            click.echo(_ready_line(running))
        notify_systemd("READY=1")
        await running.run_until(stopping)
    finally:
        await running.stop()


def _ready_line(running: Agent) -> str:
    """Return the announcement that the agent is ready: text on a terminal, and otherwise JSON."""
    session = running.session
    addresses = running.addresses
    if not sys.stdout.isatty():
        ready = {
            "event": "ready",
            **addresses,
            "name": session.name,
            "address": session.connections.own_address,
            "problem": session.problem,
            "namespace": session.namespace.name,
        }
        return json.dumps(ready)

    namespace = session.namespace.name
    xds = f", {addresses['xds']} (xDS)" if "xds" in addresses else ""
    state = session.problem or f"Services without an address get {session.connections.own_address}."
    about_namespace = f"The default namespace is {namespace}. " if namespace else ""
    return (
        f"The agent of {session.name} is listening: http://{addresses['http']} (Consul API), "
        f"{addresses['dns']} (DNS){xds}\n"
        f"{state}\n"
        f"{about_namespace}Press Ctrl-C to stop."
    )
