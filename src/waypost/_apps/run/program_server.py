"""Keeps track of the address on which the program of ``waypost run`` serves.

``AddressFinder`` makes one attempt to find the address. This module repeats the attempts, and
notices when the result has become outdated.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from functools import partial
from time import monotonic
from typing import Final, NamedTuple

from waypost._apps.run.address_finder import (
    GUESS_S,
    PROBE_S,
    AddressFinder,
    Found,
    PortSource,
    port_variable,
    ports_text,
)
from waypost._base.net.backoff import Backoff
from waypost._base.os.tasks import cancel_and_wait, start_task
from waypost._base.os.terminal import warn
from waypost._base.protocol.instance_address import PLACEHOLDER_PORT
from waypost._client.core import ClientCore
from waypost._client.lifecycle.connections import is_closed
from waypost._client.lifecycle.messages import InFlight
from waypost._client.lifecycle.observed import ObservedServer
from waypost._client.lifecycle.settings import STARTING, WARN_S, InstanceSettings
from waypost._client.lifecycle.sockets import Listening
from waypost._client.provider.registration import Registration
from waypost.errors import WaypostError
lazy from waypost._apps.run.model_server import ModelServer

# The pauses between the scans of a running program. They grow, as each reads all processes.
_SCANS: Final = Backoff(base_ms=2_000, cap_ms=60_000)

# How often to check that a server without a hook still listens, which is cheap.
_WATCH_S: Final = 2.0

# The pause between two attempts to find the address, while the program may open it any moment.
_RETRY_SOON_S: Final = PROBE_S

# The pause between two attempts once the program is late, or while its hook is awaited.
_RETRY_LATER_S: Final = GUESS_S

# How long the hook of a starting server may take to report the address, before scans begin.
_HOOK_TIMEOUT_S: Final = WARN_S

# How long to wait for the hook's message after a scan has found the address first.
_HOOK_MESSAGE_S: Final = GUESS_S

_OTHER_PORTS_MAX: Final = 10  # The number of other ports to name, which keeps the metadata short.


class _Clues(NamedTuple):
    """The facts on which a search is based. The search starts again when they change."""

    reported: Listening | None
    port: int | None

    # Whether a server with a hook is starting, and has not reported its address yet.
    is_starting: bool

    @property
    def is_reported_usable(self) -> bool:
        """Whether a hook has reported a TCP address that has the chosen port, if there is one."""
        if self.reported is None:
            return False
        is_unix_socket = self.reported.port == 0
        return not is_unix_socket and self.port in (None, self.reported.port)


class ProgramServer(ObservedServer):
    """The server in a child process, whose address must be searched for.

    The base class calls ``_locate`` on every update, which collects the current ``_Clues``. If they
    have changed, it replaces the task in ``_search``. That task repeats two steps:

    1. ``_search_once`` runs until it has stored an address in ``_found``.
    2. ``_wait_until_outdated`` returns when that socket closes or a better one opens. The task
       then clears ``_found``.

    No task is needed if a hook reports an address with the chosen port.

    Attributes:
        listening: The last address that ``_locate`` has returned, which the base class stores.
            Unlike ``_found``, it is not cleared while the server restarts.
        stop_program: The function that ends the program after the drain.
        on_error: The function that stops the program, and ends the command with an error.
        port_source: The origin of the chosen port, if there is one.
    """

    stop_program: Callable[[], Awaitable[None]]
    on_error: Callable[[WaypostError], None]
    port_source: PortSource = "--port"

    def __init__(
        self, settings: InstanceSettings, listener: socket.socket, secret: str, load_from: str
    ) -> None:
        super().__init__(settings, listener, secret)

        self._found: Found | None = None  # The program's address, or None while it is unknown.
        self._search: asyncio.Task[None] | None = None

        # The clues of the latest search, or None before the first one.
        self._clues: _Clues | None = None

        self._finder = AddressFinder(self, self._began_s, lambda: self._found is not None)
        # Present if the program serves a model, as vLLM does, and has metrics at `load_from`.
        self._model_server = ModelServer(load_from) if load_from else None
        # The metrics of a model server replace the load that a hook has measured.
        self._sends_load = self._model_server is None

    async def watch(self) -> None:
        self.update()
        try:
            await super().watch()
        finally:
            reporting = self._model_server.reporting if self._model_server else None
            for task in (self._search, reporting):
                if task is not None:
                    await cancel_and_wait(task)

    def _locate(self, reported: Listening | None) -> Listening | None:
        """Return the address that is known so far, and search again if the clues have changed."""
        # The hook of a program without a socket, such as a Celery worker, reports a placeholder.
        serves_no_port = reported is not None and reported.port == PLACEHOLDER_PORT
        if serves_no_port and self.port_source == "$PORT":
            # Such a program never opens $PORT, so do not wait for that port.
            self.settings.options.pop("port", None)

        is_starting = reported is None and bool(self.in_phase("starting"))
        clues = _Clues(reported, self.settings.get("port"), is_starting)
        if clues != self._clues:
            self._abandon_search(clues)
            self._begin_search(clues)

        if self._found is None:
            return None
        if self._found.address != self.listening:  # The server has moved.
            self.other_ports = ()
        return self._found.address

    def _abandon_search(self, new_clues: _Clues) -> None:
        """Cancel the search, and forget its result if that depended on the old clues."""
        if self._clues is not None and self._found is not None:
            was_reported = self._found.address == self._clues.reported
            has_port_changed = new_clues.port != self._clues.port
            if was_reported or has_port_changed:
                self._found = None

        if self._search is not None:
            self._search.cancel()
            self._search = None

    def _begin_search(self, clues: _Clues) -> None:
        """Take the reported address if possible, and start a search unless it is certain."""
        self._clues = clues

        if clues.reported is not None and clues.is_reported_usable:
            if not self._may_be_loading_model(clues.reported):
                self._found = Found(clues.reported)
            if clues.port and self._found is not None:
                return  # The hook has confirmed the chosen port, so no socket can be better.

        self._search = start_task("search", partial(self._keep_searching, clues))

    def _may_be_loading_model(self, address: Listening) -> bool:
        """Return True for a model server at a new address. It listens before it has its model."""
        return self._model_server is not None and address != self.listening

    async def _keep_searching(self, clues: _Clues) -> None:
        """Find the address, and find it again whenever it becomes outdated."""
        if clues.is_starting:
            await self._wait_for_hook(clues.port)

        while True:
            while self._found is None:
                await self._search_once(clues)

            await self._wait_until_outdated(self._found, clues)
            self._found = None
            self.update()

    async def _wait_for_hook(self, port: int | None) -> None:
        """Give the hook of a starting server time to report the address."""
        starting = self.in_phase("starting")[0]
        self.why_waiting = STARTING.format(starting.state.library)
        if port is None:
            self.why_waiting += " To register a port that is not that server's, pass --port."

        may_open_port = port is None or not starting.ports or port in starting.ports
        if may_open_port:
            # The hook's message normally cancels this search during the sleep. If the hook does
            # not work with this version of the library, the search goes on without it.
            await asyncio.sleep(_HOOK_TIMEOUT_S)

    async def _search_once(self, clues: _Clues) -> None:
        """Look for the address, and either store it or pause before the next look."""
        result = await self._finder.find(clues.reported, clues.port, self.port_source)

        if isinstance(result, str):  # The text says why there is no address yet.
            if not clues.is_starting:
                self.why_waiting = result
            expects_long_wait = self._finder.is_late or clues.is_starting
            await asyncio.sleep(_RETRY_LATER_S if expects_long_wait else _RETRY_SOON_S)
            return

        if clues.is_starting:  # The hook's message may be on its way.
            await asyncio.sleep(_HOOK_MESSAGE_S)

        if self._model_server is not None:
            self.why_waiting = "it has not loaded its model."
            await self._model_server.wait_until_loaded(result.address)

        self._found = result
        self.update()

    async def _wait_until_outdated(self, found: Found, clues: _Clues) -> None:
        """Return when the server has closed its socket, or has opened a better one.

        The better socket is the one on the chosen port, or else on ``$PORT``. If scans cannot see
        the current socket, as in a container, any socket that a scan finds is better.
        """
        current = found.address
        is_certain = self._finder.is_certain(current, clues.reported, clues.port)
        needs_scans = found.is_hidden or not is_certain
        can_detect_close = not is_closed(current)
        better_port = clues.port or port_variable()
        was_better_open = False
        scans = 0
        next_scan_s = 0.0

        while True:
            await asyncio.sleep(_WATCH_S)
            if can_detect_close and is_closed(current):
                return

            if not needs_scans:
                continue

            # Testing one port is cheap, but only a scan shows whether that port is the program's.
            is_better_open = better_port is not None and not is_closed(Listening("", better_port))
            has_better_opened = is_better_open and not was_better_open
            was_better_open = is_better_open

            if has_better_opened or monotonic() >= next_scan_s:
                scans += 1
                next_scan_s = monotonic() + _SCANS.wait_ms(scans, jitter=1) / 1000
                addresses = await self._finder.open_addresses(clues.reported)
                ports = {address.port for address in addresses}

                has_become_visible = found.is_hidden and bool(ports)
                if better_port in ports or has_become_visible:
                    return
                self._record_other_ports(current, ports)

    def _record_other_ports(self, current: Listening, ports: set[int]) -> None:
        """Store the ports that are not registered, and warn if the user has not chosen one."""
        is_chosen = "port" in self.settings.options or current.port == port_variable()
        alternatives = ports - {current.port} - self._finder.metrics_ports.found
        others = [] if is_chosen else sorted(alternatives)[:_OTHER_PORTS_MAX]
        if others and not self.other_ports:
            warn(
                f"The program is registered with port {current.port}, but also listens on "
                f"{ports_text(others)}. Choose one with --port."
            )

        self.other_ports = tuple(others)
        self.changed.set()

    def report_to(self, core: ClientCore, registration: Registration) -> None:
        super().report_to(core, registration)
        if self._model_server is not None:
            self._model_server.report_to(core, registration)

    async def requests(self) -> list[InFlight] | None:
        """Return the requests in flight during a stop, or None if they are unknown."""
        if self._model_server is None:
            return await super().requests()
        return await self._model_server.requests(visible_requests=super().requests)

    async def stop(self) -> None:
        await super().stop()
        await self.stop_program()
