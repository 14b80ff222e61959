"""Serves the local ports, and lets their calls end when the proxy stops."""

import asyncio
import selectors
import ssl
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import cache, partial
from time import monotonic
from typing import Self

from waypost._apps.proxy.errors import LoopErrors
from waypost._apps.proxy.outbound.callers import NewCaller
from waypost._apps.proxy.outbound.port import LocalPort
from waypost._apps.proxy.outbound.tcp_call import TcpCaller
from waypost._apps.proxy.outbound.upstreams import BACKLOG, Upstream
from waypost._base.net.connection import keep_freed_buffers
from waypost._base.net.event_loop import new_event_loop
from waypost._base.net.tls import verifying_context
from waypost._base.os.open_files import raise_files_max
from waypost._base.os.safe_logging import log
from waypost._client.calls.balancer import Balancer, router_of
from waypost._client.calls.instance_pools import SWEEP_S
from waypost._client.lifecycle.settings import DRAIN_S, LOOK_S, STREAM_S
from waypost.errors import WaypostError


class Proxy:
    """A context manager that serves upstreams on a thread of its own.

    The thread keeps heavy traffic from delaying the heartbeats or the signals of ``waypost run``.
    It also lets the proxy use uvloop, which does not allow the SIGCHLD handler that the main thread
    needs.
    """

    def __init__(
        self,
        upstreams: Sequence[Upstream],
        balancer: Balancer,
        allowed_hosts: Sequence[str] = (),
        tls_context: Callable[[], ssl.SSLContext] | None = None,
    ) -> None:
        """Store the settings. ``tls_context`` is called for each new connection.

        By default, instances are verified with the system's CAs.
        """
        self._upstreams = upstreams
        self._router = router_of(balancer)
        self._allowed_hosts = allowed_hosts
        self._tls_context = tls_context or cache(verifying_context)
        self._ports: list[LocalPort] = []
        self._stopping = Future[None]()
        self._thread = threading.Thread(target=self._run, name="waypost proxy", daemon=True)

        # A future that fails with `WaypostError` if the proxy ends by itself.
        self.ended = Future[None]()

        # True after a second request to stop, which ends the wait for calls in flight.
        self._is_urgent = False

    def __enter__(self) -> Self:
        raise_files_max()
        keep_freed_buffers()
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        if not self._stopping.done():
            self.stop()
        self.ended.result()

    def stop(self) -> None:
        """Stop after the calls in flight, or at once if this is the second request to stop."""
        if self._stopping.done():
            self._is_urgent = True
        else:
            self._stopping.set_result(None)

    def _run(self) -> None:
        try:
            with asyncio.Runner(loop_factory=new_event_loop) as runner:
                runner.get_loop().set_exception_handler(LoopErrors())
                # Resolve ``ended`` before the loop closes. Closing can wait for a lookup, which
                # ends only when its client closes.
                self.ended.set_result(runner.run(self._serve()))
        except BaseException as error:  # noqa: BLE001
            log.error("The proxy has stopped because of an unexpected error.", exc_info=error)
            if not self.ended.done():
                why = "The proxy has failed. Start the command again, and report the logged error."
                self.ended.set_exception(WaypostError(why))

    async def _serve(self) -> None:
        servers: list[asyncio.Server] = []
        try:
            for upstream in self._upstreams:
                port = LocalPort(upstream, self._router, self._allowed_hosts, self._tls_context)
                self._ports.append(port)
                accept = partial(NewCaller if upstream.is_http else TcpCaller, port)
                servers += [
                    await port.loop.create_server(accept, sock=listener, backlog=BACKLOG)
                    for listener in upstream.sockets
                ]

            async with asyncio.TaskGroup() as group:  # The failure of a task ends the proxy.
                tasks = [group.create_task(self._maintain(port)) for port in self._ports]
                await asyncio.shield(asyncio.wrap_future(self._stopping))
                await self._accept_waiting()
                for task in tasks:
                    task.cancel()
        finally:
            for server in servers:
                server.close()
        await asyncio.gather(*map(self._drain, self._ports))

    async def _accept_waiting(self) -> None:
        """Let the servers accept the connections that a program made just before it exited."""
        with selectors.DefaultSelector() as selector:
            for upstream in self._upstreams:
                for listener in upstream.sockets:
                    selector.register(listener, selectors.EVENT_READ)

            for _ in range(BACKLOG):  # uvloop accepts one connection in each iteration.
                if not selector.select(timeout=0):
                    break
                await asyncio.sleep(0)
        await asyncio.sleep(LOOK_S)  # The last connections join their ports.

    async def _maintain(self, port: LocalPort) -> None:
        await port.watch()
        while True:
            await asyncio.sleep(SWEEP_S)
            port.sweep()

    async def _drain(self, port: LocalPort) -> None:
        """Wait for a port's connections to end, and reset those that remain.

        The wait lasts up to ``DRAIN_S`` while a request awaits its response, and otherwise up to
        ``STREAM_S``. ``waypost run`` gives a server the same times.
        """
        port.connections.is_stopping = True
        began_s = monotonic()
        while port.connections and not self._is_urgent:
            has_requests = any(connection.awaits_response for connection in port.connections)
            limit_s = DRAIN_S if has_requests else STREAM_S
            if monotonic() - began_s > limit_s:
                break
            for connection in list(port.connections):
                connection.close_if_idle()
            await asyncio.sleep(LOOK_S)

        for connection in list(port.connections):
            connection.reset_now()
        await asyncio.sleep(0)  # Let the transports finish closing.
