"""``waypost serve``: a registry in this process, in the foreground, until it is told to stop.

The first SIGTERM or SIGINT stops it gracefully: clients are told to move, the log is closed, and
the exit code is 0.  The second ends it at once.  While it still reads its disk or waits for its
cluster it has no clients, and the first signal ends it at once.  SIGHUP changes nothing: there is
no file of settings to read again.

A disk that fails also ends it at once, with exit code 70: after a failed write only a restart,
which reads the disk again, can tell what is on it.
"""

import asyncio
import contextlib
import errno
import gc
import json
import os
import signal
import socket
import sys
import traceback
from pathlib import Path
from typing import Any, Final

import click

from waypost._cli import exits
from waypost._cli.options import Word, duration, is_given, with_options
from waypost._cli.port_holder import bind_error, find_holder
from waypost._cli.serve.access import connection_strings_for_others, must_be_secured, read_join
from waypost._cli.serve.config import configurable
from waypost._cli.serve.log import log_to_stderr, write_now
from waypost._cli.serve.options import (
    API_OPTIONS,
    ETCD_OPTIONS,
    PORT,
    api_arguments,
    etcd_settings,
    read_address,
)
from waypost._cli.serve.sync import SYNC_OPTIONS, OwnedSync, take_syncs
from waypost._cli.terminal import warn
from waypost._protocol.host_port import join_host_port
from waypost._server.app import Server, new_event_loop
from waypost._server.cluster.startup import NodeConfig
from waypost._server.config import HTTP_PORT, NATIVE_PORT, ServerConfig
from waypost._server.transport.fd_limits import raise_files_max
from waypost.errors import WaypostError

LOOPBACK: Final = "127.0.0.1"
STOP_S_MAX: Final = 15.0

# The data of a registry lives long and has no cycles, so a full collection finds nothing in it, and
# takes longer the more there is: at a million instances it stops the event loop for seconds.  What
# was recovered is frozen (no collection looks at it again); the young generations are collected in
# larger batches, and the oldest, where cycles of closed connections may end up, rarely.
_GC_YOUNG: Final = 10_000
_GC_MIDDLE: Final = 20
_GC_OLD: Final = 1_000


def _members(text: str) -> dict[str, str]:
    """Read ``a=H:P,b=H:P``."""
    members: dict[str, str] = {}
    for item in filter(None, text.split(",")):
        name, _, address = item.strip().partition("=")
        if name in members:
            raise click.BadParameter(f"it names {name!r} twice")
        members[name] = _address_text(address)
    return members


def _address_text(text: str) -> str:
    if text:
        read_address(text)
    return text


@configurable
@click.command()
@click.option("--name", default="local", metavar="NODE", help="The name of this node.")
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False),
    metavar="DIR",
    help="Keep everything here: an acknowledged write survives any crash.",
)
@click.option("--memory", is_flag=True, help="Keep everything in memory: the default.")
@click.option(
    "--host", default=LOOPBACK, show_default=True, help="The address to listen on, for all doors."
)
@click.option(
    "--port",
    "--native-port",
    "native_port",
    type=PORT,
    default=NATIVE_PORT,
    show_default=True,
    help="The native protocol; 0 takes a free port.",
)
@click.option(
    "--http-port",
    type=PORT,
    default=HTTP_PORT,
    show_default=True,
    help="HTTP; 0 takes a free port.",
)
@click.option(
    "--insecure",
    is_flag=True,
    help="Let everybody who reaches a new registry read and change everything.  A secured one "
    "stays so.",
)
@click.option(
    "--cluster",
    "members",
    type=_members,
    default="",
    metavar="A=H:P,B=H:P,C=H:P",
    help="Found a cluster with these machines; --name says which of them this is.",
)
@click.option(
    "--join",
    "seeds",
    metavar="INVITE|@FILE|H:P",
    help="Join a cluster, by what 'waypost cluster invite' printed, or by the addresses of nodes.",
)
@click.option(
    "--secret-file",
    type=click.Path(exists=True, dir_okay=False),
    metavar="FILE",
    help="Let the nodes prove who they are, by a secret that all of them have: see 'waypost "
    "cluster secret'.",
)
@click.option("--learner", is_flag=True, help="With --join: follow, without a vote.")
@click.option(
    "--engine",
    type=Word(["raft", "paxos"]),
    default="raft",
    show_default=True,
    help="How the cluster that --cluster founds agrees.",
)
@click.option(
    "--advertise",
    type=_address_text,
    default="",
    metavar="H:P",
    help="Where the other nodes and the clients reach this one, if not where it listens.",
)
@click.option(
    "--backup-dir",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    help="Save verified backups here, and thin out the older ones.",
)
@click.option("--backup-every", type=duration, default="1h", show_default=True, help="How often.")
@with_options(*API_OPTIONS, *ETCD_OPTIONS, *SYNC_OPTIONS)
@click.option(
    "--accept-data-loss",
    is_flag=True,
    help="Start from a damaged log or a restored etcd, without what cannot be read.",
)
@click.option("-v", "--verbose", count=True, help="Log more.")
@click.option("-q", "--quiet", count=True, help="Log only what is wrong.")
def serve(
    name: str,
    data_dir: str | None,
    memory: bool,  # noqa: ARG001 - see _refuse_contradictions
    host: str,
    native_port: int,
    http_port: int,
    insecure: bool,
    members: dict[str, str],
    seeds: str | None,
    secret_file: str | None,
    learner: bool,
    engine: str,
    advertise: str,
    accept_data_loss: bool,
    verbose: int,
    quiet: int,
    **others: Any,
) -> int:
    """Run a registry.

    Without arguments: on this machine only, in memory, at 127.0.0.1:8300 (native),
    127.0.0.1:8500 (HTTP) and 127.0.0.1:8600 (DNS).  When the output is not a terminal, it is one
    line of JSON, once the registry is ready.

    \b
    Exit codes: 0 stopped, 64 wrong command line, 65 damaged data,
    70 the disk failed or a bug was met, 71 the address cannot be listened on.
    """
    etcd = {name: others.pop(name) for name in list(others) if name.startswith("etcd")}
    del others["backup_dir"], others["backup_every"]  # see _back_up
    click.get_current_context().meta["syncs"] = take_syncs(others)
    access = etcd_settings(is_member=bool(data_dir), **etcd)
    apis = api_arguments(**others)
    options = click.get_current_context().params
    _refuse_contradictions(options)
    if members:
        own_host, own_port = read_address(members[name])
        advertise = advertise or members[name]
        if not is_given("native_port"):
            native_port = own_port
        if not is_given("host"):
            host = own_host
    to_join, invite = read_join(seeds)
    is_secured = must_be_secured(options, host, is_invited=invite is not None)
    _end_on_signals()
    log_to_stderr(verbose - quiet)
    if not advertise and host in ("0.0.0.0", "::") and native_port:
        advertise = join_host_port(socket.gethostname(), native_port)
    node = NodeConfig(
        name=name,
        data_dir=data_dir or "",
        accept_data_loss=accept_data_loss,
        secret_file=secret_file or "",
        must_be_secured=is_secured,
        address=advertise,  # empty for where it turns out to listen
        initial_cluster=members,
        seeds=to_join,
        invite=invite,
        follows_only=learner,
        engine=engine,
        etcd=access,
    )
    config = ServerConfig(
        node=node, host=host, native_port=native_port, http_port=http_port, **apis
    )
    return _serve(config, is_insecure=insecure)


def _serve(config: ServerConfig, *, is_insecure: bool) -> int:
    server = Server(config, on_fatal=_die)
    gc.disable()
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        try:
            return runner.run(_run(server, config.node.data_dir, is_insecure=is_insecure))
        except OSError as error:
            ports = {
                "--port": config.native_port,
                "--http-port": config.http_port,
                "--dns-tls-port": config.dns_tls_port,
                "--dns-port": config.dns_port,
                "--xds-port": config.xds_port,
                "--https-port": config.effective_https_port,
                "--xds-tls-port": config.effective_xds_tls_port,
            }
            warn(_reason(error, config.host, ports))
            return exits.CANNOT_LISTEN


def _refuse_contradictions(options: dict[str, Any]) -> None:
    """Refuse options that exclude each other, or that need another one."""
    name, data_dir, members = options["name"], options["data_dir"], options["members"]
    is_of_cluster = members or options["seeds"]
    if options["backup_every"] < 1 or (is_given("backup_every") and not options["backup_dir"]):
        raise click.UsageError("--backup-every takes 1s or more, and needs a --backup-dir")
    if options["backup_dir"] and not (data_dir or options["etcd"]):
        raise click.UsageError(
            "a registry in memory is empty at each start: add --data-dir to --backup-dir"
        )
    if options["memory"] and data_dir:
        raise click.UsageError("--memory and --data-dir exclude each other: leave one out")
    if options["accept_data_loss"] and not data_dir and not options["etcd"]:
        raise click.UsageError("--accept-data-loss is about a --data-dir: name it")
    if options["etcd"] and (data_dir or options["memory"] or is_of_cluster):
        raise click.UsageError(
            "with --etcd everything is in etcd: leave out --data-dir, --memory, --cluster, --join"
        )
    if options["etcd"] and not is_given("name"):
        raise click.UsageError("each node over etcd needs a name of its own: add --name")
    if is_of_cluster and not data_dir:
        raise click.UsageError("a member of a cluster keeps its promises on disk: add --data-dir")
    if options["secret_file"] and not (data_dir or options["etcd"]):
        raise click.UsageError("a node keeps its keys on disk: add --data-dir to --secret-file")
    if members and name not in members:
        raise click.UsageError(
            f"--cluster does not name this node: --name is {name!r}, and it names "
            f"{', '.join(members)}"
        )
    if members and options["seeds"]:
        raise click.UsageError("--cluster founds a cluster, --join enters one: leave one out")


def _end_on_signals() -> None:
    """End at once on a signal, also while the event loop is busy reading a large log.

    What is on the disk survives any end, and nothing was answered yet.
    """

    def end(number: int, frame: object) -> None:  # noqa: ARG001
        write_now("waypost: stopped before it was ready")
        os._exit(exits.OK)

    def ignore(number: int, frame: object) -> None:  # noqa: ARG001
        write_now("waypost: SIGHUP changes nothing: SIGTERM stops this registry")

    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, end)
    signal.signal(signal.SIGHUP, ignore)


async def _run(server: Server, data_dir: str, *, is_insecure: bool) -> int:
    stopping = asyncio.Event()
    loop = asyncio.get_running_loop()

    def stop(number: int) -> None:
        if stopping.is_set():
            os._exit(128 + number)
        stopping.set()

    raise_files_max()
    await server.start()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop, number)
    tune_gc()
    if is_insecure and server.node.catalog.mode != "open":
        warn("--insecure is ignored: this registry is secured, and stays so")
    await _print_ready(server, data_dir)
    tasks = [asyncio.create_task(_back_up(server))]
    for arguments in click.get_current_context().meta["syncs"]:
        sync = OwnedSync(server.node, server.native_address, arguments)
        tasks.append(asyncio.create_task(sync.run()))
    _notify_systemd("READY=1")
    await stopping.wait()
    _notify_systemd("STOPPING=1")
    for task in tasks:
        task.cancel()
    try:
        async with asyncio.timeout(STOP_S_MAX):
            await server.stop()
    except TimeoutError:
        warn(f"not stopped within {STOP_S_MAX:g} s: ending at once")
        os._exit(1)
    return exits.OK


async def _back_up(server: Server) -> None:
    options = click.get_current_context().params
    if options["backup_dir"] is not None:
        from waypost._server.cluster.scheduled_backups import ScheduledBackups

        await ScheduledBackups(
            server.node, server.registry, options["backup_dir"], options["backup_every"]
        ).run()


def _notify_systemd(state: str) -> None:
    """See sd_notify(3).  A name that begins with @ is in the abstract namespace."""
    if name := os.environ.get("NOTIFY_SOCKET"):
        with (
            contextlib.suppress(OSError),
            socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender,
        ):
            sender.sendto(
                state.encode(), socket.MSG_DONTWAIT, f"\0{name[1:]}" if name[0] == "@" else name
            )


def tune_gc() -> None:
    """Set the collector up for a process whose data lives long and has no cycles."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(_GC_YOUNG, _GC_MIDDLE, _GC_OLD)
    gc.enable()


async def _print_ready(server: Server, data_dir: str) -> None:
    status, addresses = server.registry.status(), server.addresses
    if not sys.stdout.isatty():
        ready = {
            "event": "ready",
            **dict.fromkeys(("native", "http", "dns"), ""),  # Present even if disabled.
            **addresses,
            "node": status.node,
            "engine": status.engine,
            "durable": status.durable,
            "cluster": status.cluster,
            "data_dir": data_dir,
            "pid": os.getpid(),
        }
        with contextlib.suppress(BrokenPipeError):  # nobody reads it
            print(json.dumps(ready), flush=True)
        return
    native = server.native_address
    is_secured = server.node.catalog.identities.is_enforced
    dns = f", {addresses['dns']} (DNS)" if "dns" in addresses else ""
    https = f", https://{addresses['https']}" if "https" in addresses else ""
    xds_addresses = " and ".join(filter(None, map(addresses.get, ("xds", "xds_tls"))))
    xds = xds_addresses and f", {xds_addresses} (xDS)"
    nacos = f", {addresses['nacos']} (Nacos' gRPC)" if "nacos" in addresses else ""
    keeps = (
        f"on disk in {data_dir}: an acknowledged write survives a crash"
        if status.durable
        else "in memory: nothing survives a restart; --data-dir keeps it"
    )
    print(
        f"Waypost is ready: {native} (native), http://{server.http_address}{https} (HTTP)"
        f"{dns}{xds}{nacos}\n"
        f"{keeps}\n"
        f"\n{await connection_strings_for_others(server, data_dir) if is_secured else _examples(native)}"
        "\nCtrl-C stops it.",
        flush=True,
    )


def _examples(native: str) -> str:
    """What to type next at an open registry."""
    server = "" if native == f"{LOOPBACK}:{NATIVE_PORT}" else f" --server {native}"
    return (
        "In other terminals:\n"
        f"  waypost register web --port 8000{server} -- python3 -m http.server 8000\n"
        f"  waypost resolve web{server}\n"
        f"  waypost watch web{server}\n"
    )


def _reason(error: OSError, host: str, ports: dict[str, int | None]) -> str:
    """One line on what the system refused, and what to do about it."""
    reason = (error.strerror or str(error)).lower()
    if error.filename is not None:
        return f"cannot use {error.filename}: {reason}: name another --data-dir"
    if error.errno == errno.EADDRINUSE:
        for option, port in ports.items():
            if port and _is_taken(host, port, by_udp=option == "--dns-port"):
                return (
                    f"cannot listen on {join_host_port(host, port)}: it is taken by "
                    f"{find_holder(port) or 'another process'}: stop that, or choose another with "
                    f"{option} ({option} 0 takes a free one)"
                )
    if error.errno == errno.EADDRNOTAVAIL:
        return f"cannot listen on {host}: it is not an address of this machine"
    if error.errno == errno.EACCES:
        return f"cannot listen on {host}: {reason}: ports below 1024 need privileges"
    return f"cannot listen on {host}: {reason}"


def _is_taken(host: str, port: int, *, by_udp: bool) -> bool:
    kinds = (socket.SOCK_STREAM, socket.SOCK_DGRAM)[: 1 + by_udp]
    errors = (bind_error(host, port, kind) for kind in kinds)
    return any(error is not None and error.errno == errno.EADDRINUSE for error in errors)


def _die(error: BaseException) -> None:
    """End this process at once, whatever else it is doing: the log cannot be relied on."""
    if isinstance(error, WaypostError):  # not the disk, and it says what to do
        write_now(f"waypost: the registry ends: {error}")
        os._exit(exits.exit_code_of(error))
    if isinstance(error, OSError):
        write_now(f"waypost: the registry ends: {error}: mend the disk, and start it again")
        os._exit(exits.DISK_FAILED)
    for line in "".join(traceback.format_exception(error)).splitlines():
        write_now(line)
    write_now(
        "waypost: the registry ends, because it broke a rule of its own: start it again, it goes "
        "on from what is on its disk; this is a bug: report it with the lines above"
    )
    os._exit(exits.BROKEN)
