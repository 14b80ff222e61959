"""Keeps track of the address on which the program of ``waypost run`` serves.

The address has two sources. A *hook*, which is Waypost's code inside the program's server library,
*states* it in a message. A *scan* lists the listening sockets of all the program's processes, and
also works for a program without a hook. The user may also have *chosen* a port, as with ``--port``.

``AddressFinder`` makes one attempt to derive the address from these facts. This module repeats the
attempts, and notices when the result has become outdated.

A *model server*, such as vLLM, publishes metrics. They show when it has loaded its model, and how
many requests it is working on.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from functools import partial
from math import inf
from time import monotonic
from typing import Final, NamedTuple

from waypost._client.core import ClientCore
from waypost._client.provider.registration import Registration
from waypost._client.registry import Registry
from waypost._lifecycle.connections import is_closed
from waypost._lifecycle.messages import InFlight
from waypost._lifecycle.observed import ObservedServer
from waypost._lifecycle.settings import STARTING, WARN_S, InstanceSettings
from waypost._lifecycle.sockets import Listening
from waypost._os.tasks import cancel_and_wait, start_task
from waypost._os.terminal import warn
from waypost._protocol.instance_address import PLACEHOLDER_PORT
from waypost._supervisor.address_finder import GUESS_S, AddressFinder, PortSource
from waypost._supervisor.load import SCRAPE_S, ModelMetrics
from waypost._supervisor.program_ports import PROBE_S, port_variable, ports_text
from waypost.errors import WaypostError

_WATCH_S: Final = 2.0
"""How often to check that a server without a hook still listens, which is cheap."""
_SCAN_S_MAX: Final = 60.0
"""The longest time between two searches for further ports, each of which reads all processes."""
_OTHER_PORTS_MAX: Final = 10
"""The number of other ports to name, which keeps the metadata short."""


class _Clues(NamedTuple):
    """The facts on which a search is based. The search starts again when they change."""

    stated: Listening | None
    """The address that a hook has stated."""
    port: int | None
    """The port that the user has chosen."""
    is_starting: bool
    """Whether a server with a hook is starting, and has not stated its address yet."""


class _ScanSchedule:
    """The times of repeated scans. Scans are slow, so each pause is twice the previous one."""

    def __init__(self) -> None:
        self._pause_s = _WATCH_S
        self._due_s = 0.0  # The first scan is due at once.

    def is_due(self) -> bool:
        return monotonic() >= self._due_s

    def plan_next(self) -> None:
        self._due_s = monotonic() + self._pause_s
        self._pause_s = min(2 * self._pause_s, _SCAN_S_MAX)


class ProgramServer(ObservedServer):
    """The server in a child process, whose address must be searched for.

    The base class calls ``_locate`` on every update, which collects the current ``_Clues``. If they
    have changed, it replaces the task in ``_search``. That task repeats two steps:

    1. ``_search_once`` runs until it has stored an address in ``_found``.
    2. ``_wait_until_outdated`` returns when that socket closes or a better one opens. The task
       then clears ``_found``.

    No task is needed if a hook states an address with the chosen port.

    Attributes:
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

        self._found: Listening | None = None
        """The program's address, or None while it is unknown."""
        self._search: asyncio.Task[None] | None = None
        self._clues: _Clues | None = None
        """The clues of the latest search, or None before the first one."""
        self._finder = AddressFinder(self, self._began_s, lambda: self._found is not None)

        self._candidate = Listening("", 0)
        """The address at which the metrics are read, even before the model is loaded."""
        self._metrics = ModelMetrics(load_from, lambda: self._candidate) if load_from else None
        """The reader of a model server's metrics, or None if the program is not one."""
        self._forwarder.sends_load = self._metrics is None
        self._reporting: asyncio.Task[None] | None = None
        """The task that sends the load from those metrics to the registry."""

    async def watch(self) -> None:
        self.update()
        try:
            await super().watch()
        finally:
            for task in (self._search, self._reporting):
                if task is not None:
                    await cancel_and_wait(task)

    def _locate(self, stated: Listening | None) -> Listening | None:
        """Return the address that is known so far, and search again if the clues have changed."""
        # The hook of a program without a socket, such as a Celery worker, states a placeholder.
        serves_no_port = stated is not None and stated.port == PLACEHOLDER_PORT
        if serves_no_port and self.port_source == "$PORT":
            # Such a program never opens $PORT, so do not wait for that port.
            self.settings.options.pop("port", None)

        is_starting = stated is None and bool(self.in_phase("starting"))
        clues = _Clues(stated, self.settings.get("port"), is_starting)
        if clues != self._clues:
            self._abandon_search(clues)
            self._begin_search(clues)

        has_moved = self._found is not None and self._found != self.listening
        if has_moved:
            self.other_ports = ()
        return self._found

    def _abandon_search(self, new_clues: _Clues) -> None:
        """Cancel the search, and forget its result if that depended on the old clues."""
        if self._clues is not None:
            was_stated = self._found == self._clues.stated
            has_port_changed = new_clues.port != self._clues.port
            if was_stated or has_port_changed:
                self._found = None

        if self._search is not None:
            self._search.cancel()
            self._search = None

    def _begin_search(self, clues: _Clues) -> None:
        """Take the stated address if possible, and start a search unless the address is certain."""
        self._clues = clues
        stated = clues.stated
        port = clues.port

        # The stated address must agree with the chosen port, if there is one. It also must not have
        # port 0, which stands for a Unix socket.
        is_usable = stated is not None and stated.port != 0 and port in (None, stated.port)

        # A model server listens before it has loaded its model. The search waits for the model.
        may_be_loading = self._metrics is not None and self.listening != stated
        if is_usable and not may_be_loading:
            self._found = stated
            self._finder.is_hidden = False

        hook_confirms_port = is_usable and bool(port)
        if self._found is None or not hook_confirms_port:
            self._search = start_task("search", partial(self._keep_searching, clues))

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
        """Give the hook of a starting server time to state the address."""
        starting = self.in_phase("starting")[0]
        self.why_waiting = STARTING.format(starting.state.library)

        may_open_port = port is None or not starting.ports or port in starting.ports
        if may_open_port:
            # The hook's message normally cancels this search during the sleep. If the hook does
            # not work with this version of the library, the search goes on without it.
            await asyncio.sleep(WARN_S)

    async def _search_once(self, clues: _Clues) -> None:
        """Look for the address, and either store it or pause before the next look."""
        result = await self._finder.find(clues.stated, clues.port, self.port_source)

        if isinstance(result, str):  # The text says why there is no address yet.
            if not clues.is_starting:
                self.why_waiting = result
            expects_long_wait = self._finder.is_late or clues.is_starting
            await asyncio.sleep(GUESS_S if expects_long_wait else PROBE_S)
            return

        if clues.is_starting:  # The hook's message may be on its way.
            await asyncio.sleep(GUESS_S)

        self._candidate = result
        if self._metrics is not None:
            self.why_waiting = "it has not loaded its model."
            await self._metrics.wait_until_loaded()

        self._found = result
        self.update()

    async def _wait_until_outdated(self, current: Listening, clues: _Clues) -> None:
        """Return when the server has closed its socket, or has opened a better one.

        The better socket is the one on the chosen port, or else on ``$PORT``. If scans cannot see
        the current socket, as in a container, any socket that a scan finds is better.
        """
        is_certain = self._finder.is_certain(current, clues.stated, clues.port)
        was_seen_open = not is_closed(current)  # Otherwise, its close cannot be detected.
        scans = _ScanSchedule()
        better_port = clues.port or port_variable()
        was_better_open = False

        while True:
            await asyncio.sleep(_WATCH_S)
            if was_seen_open and is_closed(current):
                return

            needs_scans = self._finder.is_hidden or not is_certain
            if not needs_scans:
                continue

            # Testing one port is cheap, but only a scan shows whether the port is the program's.
            is_better_open = better_port is not None and not is_closed(Listening("", better_port))
            has_better_opened = is_better_open and not was_better_open
            was_better_open = is_better_open

            if has_better_opened or scans.is_due():
                scans.plan_next()
                addresses = await self._finder.open_addresses(clues.stated)
                ports = {address.port for address in addresses}

                has_become_visible = self._finder.is_hidden and bool(ports)
                if better_port in ports or has_become_visible:
                    return
                self._record_other_ports(current, ports)

    def _record_other_ports(self, current: Listening, ports: set[int]) -> None:
        """Store the ports that are not registered, and warn if the user has not chosen one."""
        is_chosen = "port" in self.settings.options or current.port == port_variable()
        others = [] if is_chosen else sorted(ports - {current.port})[:_OTHER_PORTS_MAX]
        if others and not self.other_ports:
            warn(
                f"The program is registered with port {current.port}, but also listens on "
                f"{ports_text(others)}. Choose one with --port."
            )

        self.other_ports = tuple(others)
        self.changed.set()

    # The load of a model server, which comes from its metrics instead of from a hook

    def report_to(self, core: ClientCore, registration: Registration) -> None:
        super().report_to(core, registration)
        if self._metrics is None:
            return

        if self._reporting is not None:
            self._reporting.cancel()
        report = partial(self._metrics.report, Registry(core), registration)
        self._reporting = start_task("load report", report)

    async def requests(self) -> list[InFlight] | None:
        """Return the requests in flight during a stop, or None if they are unknown."""
        if self._metrics is None:
            return await super().requests()

        if self._reporting is not None:
            await cancel_and_wait(self._reporting)

        count = await self._metrics.count()
        has_stopped_responding = count is None and self._metrics.last_count is not None
        if count or has_stopped_responding:
            # Requests may still run, but the metrics give no details. One entry stands for all.
            await asyncio.sleep(SCRAPE_S)
            return [InFlight(age_s=inf)]

        # The metrics omit a request that is being parsed, and a response that is not sent yet.
        requests = await super().requests()
        if requests is None and count == 0:
            return []
        return requests

    async def stop(self) -> None:
        await super().stop()
        await self.stop_program()
