"""Reports one server in this process to the registrar.

An observer's thread sleeps until the registrar polls it, and then responds with the hook's
measurements. There are two kinds of registrar:

- An ancestor process, such as ``waypost run``. It also handles the stop signal.
- Otherwise, one of the server's workers (see ``election``). The observer then takes part in
  choosing that worker, and delays SIGTERM until the instance is drained.
"""

import atexit
import os
import socket
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Final

from waypost._base.os.forks import after_fork, close_in_children
from waypost._base.os.safe_logging import SafeLogger
from waypost._base.os.threads import Flag, OsLock, start_thread
from waypost._client.lifecycle.channel import ChannelAddress, connect, parent_registrars
from waypost._client.lifecycle.hook import Hook
from waypost._client.lifecycle.messages import (
    Active,
    Phase,
    Poll,
    Report,
    State,
    decode_poll,
    encode,
)
from waypost._client.lifecycle.settings import BLOCKED_S, LOOK_S, STARTING, WARN_S, hook_key
from waypost._client.lifecycle.sockets import Listening, preferred
from waypost._client.lifecycle.stop_signal import StopSignal
lazy from waypost._client.lifecycle.election import Election

log = SafeLogger("waypost.integrations")


# Schedules a function on the server's event loop, from any thread.
CallSoon = Callable[[Callable[[], object]], object]


class Link:
    """A connection to a registrar, on which any thread may send."""

    def __init__(self, registrar: ChannelAddress) -> None:
        """Connect, or raise ``OSError``."""
        self._socket = connect(registrar)
        self._lock = OsLock()
        self._pid = os.getpid()
        close_in_children(self._socket)

    def send(self, message: State | Report | Active) -> None:
        if self._pid == os.getpid():  # A forked child must not send for its parent.
            with suppress(OSError), self._lock:  # The reading thread notices a lost registrar.
                self._socket.sendall(encode(message), getattr(socket, "MSG_NOSIGNAL", 0))

    def polls(self) -> Iterator[Poll]:
        """Yield the registrar's polls until either side ends the connection."""
        rest = b""
        with suppress(OSError):
            while data := self._socket.recv(4096):
                *lines, rest = (rest + data).split(b"\n")
                yield from map(decode_poll, lines)

    def end(self) -> None:
        """Make the registrar close the connection, after it has read all messages."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        with suppress(OSError), self._lock:
            self._socket.close()


class Observer:
    """Observes one server for one hook, from the beginning of its start until ``close``.

    The server's integration creates the observer, calls ``serve`` once the server accepts requests,
    and calls ``close`` when it has stopped. ``leave`` may come first, to drain the instance.
    Those methods run on the server's threads, or on a helper thread. ``_run`` and the methods that
    it calls run on the observer's own thread.
    """

    def __init__(
        self,
        hook: Hook,
        library: str,
        addresses: Iterable[Listening] = (),
        phase: Phase = "starting",
    ) -> None:
        """Begin to observe. ``addresses`` are those that the server is configured with."""
        self.hook = hook
        # The identity of this server, by which the hook recognizes calls for another one.
        self._target = hook.new_target()

        self._state = State(
            pid=os.getpid(),
            settings=hook.settings,
            phase=phase,
            library=library,
            addresses=tuple(addresses),
            is_in_code=hook.is_in_code,
        )

        # The address of the ancestor that is the registrar, or None if a worker must be.
        self._parent = parent_registrars.get(hook_key(hook.name))

        # A function that intercepts the stop signal. It runs again after each poll, because a
        # program may replace the handler.
        self.hold_signal: Callable[[], object] = stop_signal.install

        if self._parent is not None:  # The ancestor receives the signal, and drains the instance.
            self.hold_signal = lambda: None

        self._link: Link | None = None

        # This worker's part in choosing a registrar. It stays None if the registrar is an ancestor.
        self._election: Election | None = None

        self._lock = OsLock()  # Makes `leave` wait while the observer's thread joins an election.

        # A flag that is set when the server serves, or when the observer leaves before that.
        self._started = Flag()

        self._is_leaving = False
        self._call_soon: CallSoon | None = None

        # The time of the ping that the event loop has yet to run, or None if there is none.
        self._pinged_s: float | None = None

        self._target.note_start()
        if self._parent is None:
            # This imports the module. On the observer's thread, the import could coincide with a
            # fork, and would then never finish in the child. Only this case needs ``_join``.
            self._join = Election.join
        elif not self._connect(self._parent):
            log.warning(
                "The hook of %s cannot reach the process that registers it, so its requests are "
                "not reported. Run both as one user, and in one network namespace.",
                hook.name,
            )

        observers.append(self)
        atexit.register(self.close)
        # The thread may open a client, whose sockets outlive it. Under gevent, they need its hub.
        start_thread(self._run, f"waypost {hook.name}", keeps_hub=True)

    def serve(
        self,
        addresses: Iterable[Listening],
        call_soon: CallSoon | None = None,
        protocol: str = "http",
    ) -> None:
        """Report that the application has loaded, and that the server accepts requests."""
        self.hold_signal()
        self._call_soon = call_soon
        self._state.addresses = tuple(address._replace(protocol=protocol) for address in addresses)
        self._target.socket = preferred(self._state.addresses, self.hook.settings.get("port"))
        self._state.phase = "serving"
        self._send(self._state)
        self._started.set()

    def describe(self, tags: Iterable[str], meta: dict[str, str]) -> None:
        """Add the server's own tags and metadata to the user's. Call this before ``serve``."""
        self._state.settings = self.hook.settings._replace(own_tags=tuple(tags), own_meta=meta)

    def serve_when(self, condition: Callable[[], object], serve: Callable[[], object]) -> None:
        """Poll ``condition`` on another thread, and call ``serve`` once it is true.

        This is for a server that has no event for the end of its start.
        """

        def wait() -> None:
            while not self._started.wait(LOOK_S):
                if condition():
                    serve()

        start_thread(wait, "waypost start")

    def set_unable(self, why: str) -> None:
        """Report why this worker cannot serve requests, or pass "" once it can again."""
        if why != self._state.why_unable:
            self._state.why_unable = why
            self._send(self._state)

    def leave(self, *, drain: bool) -> None:
        """Block until the instance is drained, deregistered or taken over by another worker.

        Pass ``drain=True`` only if the server keeps serving during this call. If an ancestor is the
        registrar, the call has no effect.
        """
        self._is_leaving = True
        self._started.set()
        with self._lock:
            election = self._election
        if election is not None:
            election.leave(self, drain=drain)

    def close(self) -> None:
        """Send the last report, and end the observation."""
        if self._state.pid != os.getpid() or self not in observers:
            return

        atexit.unregister(self.close)
        self._target.note_stop()
        if self._state.phase == "serving":
            self._send(self._take_report())
        self.leave(drain=False)

        with suppress(ValueError):  # Another thread may be closing the observer too.
            observers.remove(self)
        link = self._link
        if link is not None:
            link.end()

    def _run(self) -> None:
        """Respond to the registrar's polls. This is the observer's thread."""
        if self._parent is not None:
            self._respond()
        else:
            self._wait_for_start()
            self._respond_to_elected_workers()

    def _wait_for_start(self) -> None:
        if not self._started.wait(WARN_S):
            why = STARTING.format(self._state.library)
            log.warning("%s is not registered yet, because %s", self.hook.name, why)
            self._started.wait()
            if not self._is_leaving:
                log.warning("The server of %s has finished starting.", self.hook.name)

    def _respond_to_elected_workers(self) -> None:
        """Join the server's workers, and respond to each one that becomes the registrar."""
        with self._lock:
            if self._is_stopping() or self._target.socket is None:
                return
            election = self._join(self, self.hook.settings, self._target.socket)
            self._election = election
        if self._is_stopping():  # The stop began during the join, so do not register now.
            return

        while not election.has_ended.is_set and self in observers:
            registrar = election.find_or_become_registrar()
            if registrar is not None and self._connect(registrar):
                self._respond()
            election.has_ended.wait(LOOK_S)

    def _is_stopping(self) -> bool:
        return self._is_leaving or stop_signal.is_stopping()

    def _connect(self, registrar: ChannelAddress) -> bool:
        try:
            self._link = Link(registrar)
        except OSError:
            return False
        self._send(self._state)
        return True

    def _send(self, message: State | Report | Active) -> None:
        link = self._link
        if link is not None:
            link.send(message)

    def _respond(self) -> None:
        link = self._link
        if link is None:
            return

        try:
            for poll in link.polls():
                self.hold_signal()
                self._ping_loop()
                link.send(self._report_for(poll))
        finally:
            link.close()

    def _report_for(self, poll: Poll) -> Report:
        """Build the response to a poll. Only the registered server reports its measurements."""
        meter = self.hook.meter
        report = Report()
        if poll.instance is not None:
            service, host, port = poll.instance
            self._target.note_address(host, port)
            if poll.is_name_certain:
                self._target.note_full_name(self.hook.name, service)
            report = self._take_report()
            if report.load is None:
                # The registrar rarely polls an idle worker, so announce the next request. If one
                # has begun since the report was taken, the next regular poll finds it.
                meter.on_request = partial(self._send, Active())

        if poll.is_stopping:
            report.requests = meter.in_flight()
            report.has_websockets = bool(meter.websockets)
        return report

    def _take_report(self) -> Report:
        load = self.hook.meter.take()
        counts, routes = self.hook.meter.take_counts()
        return Report(load=load, counts=list(counts.items()), routes=list(routes.items()))

    def _ping_loop(self) -> None:
        """Schedule a function on the server's event loop, and report if the last one is overdue.

        This thread responds to polls even while the loop is blocked, so nobody else would notice.
        """

        def respond() -> None:
            self._pinged_s = None
            self.set_unable("")

        pinged_s = self._pinged_s
        if pinged_s is not None:
            if monotonic() > pinged_s + BLOCKED_S:
                self.set_unable("the provider's event loop is blocked")
        elif self._call_soon is not None:
            self._pinged_s = monotonic()
            try:
                self._call_soon(respond)
            except RuntimeError:  # The loop has been closed.
                start_thread(self.close, "waypost stop")


def leave_all(leaving: Iterable[Observer], *, drain: bool) -> None:
    """Make observers leave concurrently, and block until all of them have left."""
    steps = [partial(observer.leave, drain=drain) for observer in leaving]
    end_flags = [start_thread(step, "waypost drain") for step in steps]
    for has_ended in end_flags:
        has_ended.wait()


# The observers of this process that are not closed, oldest first.
observers: Final[list[Observer]] = []

stop_signal: Final = StopSignal(lambda: leave_all(observers.copy(), drain=True))
after_fork(observers.clear)
