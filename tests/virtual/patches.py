"""Replace the sockets, threads, syncs and random numbers of virtual processes.

This module and ``clocks`` list every difference between a virtual process and a real one. Code that
runs outside a virtual process, such as pytest or another thread, gets the real functions.
"""

import asyncio
import gc
import os
import random
import select
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from datetime import datetime, tzinfo
from queue import SimpleQueue
from selectors import EVENT_READ
from typing import TYPE_CHECKING, Any, Final

import greenlet
import jwt.api_jwt
import pytest

from tests.virtual import etcd
from tests.virtual.clocks import running
from tests.virtual.network import Socket, TcpSocket, UdpSocket
from waypost._base.net import free_ports as ports
from waypost._base.net.host_names import is_ip_address
from waypost._base.os import rng
from waypost._base.os.client_thread import ClientLoop
from waypost._cli import options
from waypost._client import core
from waypost._client.consumer import consumer_core
from waypost._client.provider import own_host
from waypost._consensus.storage import disk
from waypost._server import app
from waypost._server.api.rest import console_handlers
from waypost._server.cluster import scheduled_backups
from waypost._server.cluster.data_directory import WatchedDisk
from waypost._server.engine import member_runner
from waypost._server.engine.disk_thread import _TIMEOUT_S, DiskThread
from waypost._server.etcd_client import channels
from waypost._server.etcd_client import client as etcd_client

if TYPE_CHECKING:
    from tests.virtual.world import Process

_seed: Final = random.Random.seed
_try_lock: Final = disk.try_lock


def apply(undo: ExitStack, seed: int) -> None:
    """Apply all patches, until ``undo`` is closed."""
    patch = undo.enter_context(pytest.MonkeyPatch.context())

    def replace(owner: object, name: str, virtual: Callable[..., Any]) -> None:
        real = getattr(owner, name)

        def choose(*args: Any, **kwargs: Any) -> Any:
            process = running.process
            return real(*args, **kwargs) if process is None else virtual(process, *args, **kwargs)

        patch.setattr(owner, name, choose)

    replace(socket.socket, "__new__", _new_socket)
    replace(socket, "fromfd", lambda process, fd, *_: process.sockets[fd].dup())
    replace(socket, "getaddrinfo", _getaddrinfo)
    replace(socket, "gethostname", lambda process: process.machine.name)
    replace(socket, "if_nameindex", lambda _: [])
    replace(select, "poll", _Poll)
    replace(ports, "_reserve", _reserve_port)
    patch.setattr(own_host, "_socket", socket)
    patch.setattr(app, "HAS_OPERATOR_SOCKET", False)

    replace(os, "urandom", lambda process, size: process.rng.randbytes(size))
    patch.setattr(random, "_urandom", os.urandom)
    replace(random.Random, "seed", _seed_generator)
    for generator in (random, rng._random):  # These exist before any process does.
        undo.callback(generator.setstate, generator.getstate())
        generator.seed(seed)
    # The times of automatic collections, and of their finalizers, depend on the earlier tests.
    undo.callback(gc.set_threshold, *gc.get_threshold())
    gc.set_threshold(0)
    for module in (jwt.api_jwt, options, console_handlers, scheduled_backups):
        patch.setattr(module, "datetime", _Datetime)

    replace(threading.Thread, "start", _start_thread)
    replace(ThreadPoolExecutor, "submit", _submit)
    for opener in (consumer_core, core):
        replace(opener, "open_client", lambda process, open_it: open_it(_ClientLoop(process)))
    replace(asyncio, "run", lambda process, main: _ClientLoop(process).wait(main))
    replace(member_runner, "DiskThread", _Disk)
    replace(WatchedDisk, "watch", lambda *_: None)

    replace(etcd_client, "load_grpc", lambda _: None)
    replace(etcd_client, "messages_of", etcd.messages_of)
    replace(channels, "_credentials", lambda *_: "none")
    replace(channels.Channels, "_channel", etcd.open_channel)

    for name in {"fsync", "fdatasync"} & vars(os).keys():
        replace(os, name, lambda *_: None)
    replace(disk, "try_lock", _lock_directory)


def _lock_directory(process: Process, file: int, *, is_shared: bool = False) -> bool:
    # A killed process keeps its files open until the world ends, so it must hold no lock. A shared
    # lock only tests whether the directory is in use, and is released at once.
    if not process.is_main and not is_shared:
        return True
    return _try_lock(file, is_shared=is_shared)


def _new_socket(
    process: Process,
    _class: type,
    family: int = socket.AF_INET,
    type: int = socket.SOCK_STREAM,
    proto: int = 0,
    fileno: int | None = None,
) -> Socket:
    if fileno is not None:
        return process.sockets[fileno]
    return (TcpSocket if type == socket.SOCK_STREAM else UdpSocket)(process, family)


def _reserve_port(process: Process, port: int) -> None:
    """Reserve a port for ``free_ports``, but only until the world ends."""
    UdpSocket(process, socket.AF_INET).bind(("127.0.0.1", port + 1000))


def _getaddrinfo(
    process: Process,
    host: str | bytes,
    port: int,
    family: int = 0,
    type: int = 0,
    *_: int,
    **__: int,
) -> list[tuple[Any, ...]]:
    name = host.decode() if isinstance(host, bytes) else host
    machine = process.world.network.machines.get(name)
    ip = machine.ip if machine else {"localhost": "127.0.0.1", None: "0.0.0.0"}.get(name, name)
    if not is_ip_address(ip):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    family = socket.AF_INET6 if ":" in ip else socket.AF_INET
    return [(family, type or socket.SOCK_STREAM, 0, "", (ip, int(port or 0)))]


class _Poll:
    """A ``select.poll`` that tests whether one socket is readable or has been closed."""

    def __init__(self, process: Process) -> None:
        self._sockets = process.sockets

    def register(self, file: int | TcpSocket, mask: int) -> None:
        self._socket, self._mask = self._sockets[file] if isinstance(file, int) else file, mask

    def poll(self, _timeout: float) -> list[tuple[int, int]]:
        can_read = self._mask & select.POLLIN and self._socket.events() & EVENT_READ
        return [(self._socket.fileno(), self._mask)] if can_read or self._socket.has_hung_up else []


def _seed_generator(process: Process, generator: random.Random, seed: Any = None) -> None:
    _seed(generator, process.rng.getrandbits(64) if seed is None else seed)


class _Datetime(datetime):
    @classmethod
    def now(cls, tz: tzinfo | None = None) -> datetime:
        return datetime.fromtimestamp(time.time(), tz)


def _start_thread(process: Process, thread: threading.Thread) -> None:
    """Run a thread's function to its end on the event loop, after a delay."""
    # A subclass, such as the worker of anyio, usually waits for work forever.
    assert type(thread) is threading.Thread, f"{thread} would block the world. Use real time."
    process.call_later(process.disk_delay_s(), thread.run)


def _submit(_process: object, _pool: object, function: Any, /, *args: Any, **kwargs: Any) -> Future:
    """Run a function immediately, because the caller may block until it has a result."""
    future = Future[Any]()
    try:
        future.set_result(function(*args, **kwargs))
    except Exception as error:
        future.set_exception(error)
    return future


async def run_like_thread(process: Process, function: Callable[..., Any], *args: Any) -> Any:
    """Run the function of ``asyncio.to_thread``, which may block in ``_ClientLoop.wait``."""
    await asyncio.sleep(process.disk_delay_s())
    thread = greenlet.greenlet(function)
    result = thread.switch(*args)
    while not thread.dead:
        try:
            awaited = await result
        except BaseException as error:
            result = thread.throw(error)
        else:
            result = thread.switch(awaited)
    return result


class _ClientLoop(ClientLoop):
    """Runs a client on the loop of its process instead of on the client thread."""

    def wait(self, what: Any) -> Any:
        loop = greenlet.getcurrent().parent
        assert loop is not None, "This call would block the world. Use asyncio.to_thread."
        return loop.switch(what)


class _DiskQueue(SimpleQueue[Any]):
    on_put: Callable[[], None]

    def put(self, item: object) -> None:
        super().put(item)
        self.on_put()

    def get(self, timeout: float | None) -> object:
        return self.get_nowait()


class _Disk(DiskThread):
    """Takes the steps of the real disk thread from timers, instead of blocking between them."""

    def __init__(self, process: Process, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._process = process
        self._queue = _DiskQueue()
        self._queue.on_put = self._wake
        self._is_due = True  # The start of the thread calls _run_until_stopped.
        self._idle_timer: asyncio.TimerHandle | None = None

    def _wake(self) -> None:
        if not self._is_due:
            self._is_due = True
            self._process.call_later(self._process.disk_delay_s(), self._run_until_stopped)

    def _run_until_stopped(self) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        if self._step():
            self._is_due = False
            timeout = _TIMEOUT_S[self._phase]
            if timeout is not None:
                self._idle_timer = self._process.call_later(timeout, self._wake)
