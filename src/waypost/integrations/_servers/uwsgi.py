"""Registers a uWSGI server from its workers.

The master runs no Waypost thread, because it forks without taking Python's locks. The workers share
one instance, as the workers of other servers do.

uWSGI has no hook that runs before a worker stops, and a worker waits for requests in C, where
Python's signal handlers do not run. Each worker therefore receives the stop signals through a
wakeup descriptor, drains the instance on another thread, and then stops gracefully.
"""

import os
import signal
from functools import partial
from typing import Any, Final

from waypost._base.os.forks import after_uwsgi_fork, running_uwsgi
from waypost._base.os.threads import OsLock, start_thread, unpatched
from waypost._client.lifecycle.channel import parent_registrars
from waypost._client.lifecycle.hook import Hook
from waypost._client.lifecycle.observer import Observer, leave_all, observers
from waypost._client.lifecycle.settings import hook_key
from waypost._client.lifecycle.sockets import Listening
from waypost._client.lifecycle.stop_signal import c_handler, set_c_handler
from waypost.integrations._servers.hooking import name_of_socket

# The options with which the workers accept HTTP connections themselves.
_HTTP_SOCKETS: Final = ("http-socket", "http11-socket", "https-socket")
# The options with which a separate process accepts HTTP connections and forwards the requests.
_HTTP_ROUTERS: Final = ("http", "https")
# The uWSGI hook that makes the master wait for its workers before it kills its HTTP router.
_GRACEFUL_STOP: Final = "unix_signal:15 gracefully_kill_them_all"

# How long the instance stays registered, as a suspect, while the server has no worker. uWSGI
# replaces workers only after they have exited, and may pause for seconds before it does.
_GRACE_S: Final = 10.0


def observe_uwsgi(uwsgi: Any, hook: Hook) -> None:
    """Observe the server while its workers are running.

    Raises:
        SystemExit: The configuration cannot work. The message names the option to change. After
            any other exception, uWSGI would keep running and respond to each request with 500.
    """
    _check_configuration(uwsgi, hook)
    hook.settings.variables["grace"] = _GRACE_S

    def start() -> None:
        if not _is_worker(uwsgi):  # The master also forks mules and spoolers, which do not serve.
            return

        if not observers:  # Only the first hook of a worker installs the signal handlers.
            _signals.listen()
        observer = Observer(hook, "uWSGI")
        observer.hold_signal = _signals.hold
        # ``hold`` returns True once uWSGI has installed its handlers, at the end of its start.
        observer.serve_when(_signals.hold, partial(observer.serve, _addresses(uwsgi)))

    if _is_worker(uwsgi):  # With lazy-apps, each worker imports the application after the fork.
        start()
    else:  # This process has yet to fork the workers.
        after_uwsgi_fork(start)


def _is_worker(uwsgi: Any) -> bool:
    """Return True in a worker process. Workers are numbered from 1, and other processes have 0."""
    return bool(uwsgi.worker_id() != 0)


def _values(uwsgi: Any, *options: str) -> list[str]:
    """Return all values of uWSGI options, which may be repeated. Omit values such as "off"."""
    values: list[Any] = []
    for option in options:
        value = uwsgi.opt.get(option, [])
        values += value if isinstance(value, list) else [value]

    texts = [value.decode() if isinstance(value, bytes) else str(value) for value in values]
    return [text for text in texts if text.lower() not in ("false", "off", "no", "0")]


def _check_configuration(uwsgi: Any, hook: Hook) -> None:
    if not getattr(uwsgi, "has_threads", False):
        raise SystemExit("Waypost needs threads, which uWSGI has disabled. Add --enable-threads.")
    if _values(uwsgi, "cheap", "idle"):
        raise SystemExit(
            "Waypost cannot register a uWSGI server that has no worker until a request arrives. "
            "Replace --cheap and --idle with --cheaper."
        )

    # The server registers the instance itself, unless a parent such as ``waypost run`` does.
    is_registrar = hook_key(hook.name) not in parent_registrars
    if is_registrar and _values(uwsgi, *_HTTP_ROUTERS) and not _stops_gracefully(uwsgi):
        raise SystemExit(
            "uWSGI would kill its HTTP router before Waypost can drain the instance. Replace "
            f'--http with --http-socket, or add --hook-master-start "{_GRACEFUL_STOP}".'
        )

    needs_port = is_registrar and hook.settings.get("port") is None
    if needs_port and not _values(uwsgi, *_HTTP_SOCKETS, *_HTTP_ROUTERS, "protocol"):
        raise SystemExit(
            "uWSGI is not listening for HTTP requests. Add --http-socket, or pass the port of its "
            "proxy with port=."
        )

    # Setting a signal's current handler again changes nothing, but fails in a subinterpreter.
    try:
        signal.signal(signal.SIGURG, signal.getsignal(signal.SIGURG) or signal.SIG_DFL)
    except ValueError:
        raise SystemExit(
            "Waypost cannot receive signals in a subinterpreter of uWSGI. Add --single-interpreter."
        ) from None


def _stops_gracefully(uwsgi: Any) -> bool:
    return any(_GRACEFUL_STOP in command for command in _values(uwsgi, "hook-master-start"))


def closes_without_notice(uwsgi: Any) -> bool:
    """Return True if uWSGI ends its HTTP/1.1 connections after one response, without the header."""
    headers = [header.lower().replace(" ", "") for header in _values(uwsgi, "add-header")]
    routers = () if _values(uwsgi, "http-keepalive") else _HTTP_ROUTERS
    closes = _values(uwsgi, "http-socket", "https-socket", *routers)
    return bool(closes) and "connection:close" not in headers


def _hangup_means_reload(uwsgi: Any) -> bool:
    """Return True if the master sends SIGHUP to its workers only to replace them.

    The socket stays open during a reload. A graceful stop uses the same signal, but a master starts
    one only through a hook, its FIFO or the Emperor.
    """
    may_stop = _values(uwsgi, "hook-master-start", "master-fifo") or os.getenv("UWSGI_EMPEROR_FD")
    return bool(uwsgi.masterpid()) and not may_stop


def _addresses(uwsgi: Any) -> list[Listening]:
    """Return the HTTP addresses of the router, or else those of the workers."""
    addresses: list[Listening] = []
    options = _HTTP_ROUTERS if _values(uwsgi, *_HTTP_ROUTERS) else _HTTP_SOCKETS
    for option in options:
        for value in _values(uwsgi, option):
            address = _parse_address(uwsgi, value, is_tls="https" in option)
            if address is not None:
                addresses.append(address)

    # The options may not name a port, as in ":0", so ask the workers' sockets.
    if not addresses and _values(uwsgi, *_HTTP_SOCKETS, "protocol"):
        addresses = [Listening.at(name_of_socket(descriptor)) for descriptor in uwsgi.sockets]
    return addresses or [Listening(host="", port=0)]  # Port 0 means that there is no TCP port.


def _parse_address(uwsgi: Any, value: str, *, is_tls: bool) -> Listening | None:
    """Parse a value such as "0.0.0.0:8443,cert.pem,key.pem". Return None if it names no port."""
    address = value.partition(",")[0]
    if address.startswith("="):  # "=0" refers to the first shared socket.
        index = int(address.removeprefix("="))
        address = _values(uwsgi, "shared-socket")[index]

    host, _, port = address.rpartition(":")
    if not port.isdigit() or int(port) == 0:
        return None
    return Listening.at((host.strip("[]"), port), is_tls)


class _StopSignals:
    """Delays the signals that stop a worker until its instances are drained.

    Python's ``signal`` module cannot see the handlers that uWSGI installs in C, so this class reads
    and writes the addresses of the C handlers. A worker goes through these steps:

    1. While the application loads, ``listen`` installs Python's handlers.
    2. uWSGI replaces them with its own. ``hold`` saves the one for SIGHUP, and restores Python's.
    3. A signal wakes the thread in ``_stop_on_signal``, which drains the instances.
    4. That thread restores uWSGI's handler for SIGHUP, and sends SIGHUP to the main thread.
    """

    def __init__(self) -> None:
        self._numbers: tuple[int, ...] = ()
        # The address of Python's C handler, which writes to the wakeup descriptor.
        self._python_handler = 0
        self._graceful_handler = 0  # The address of uWSGI's handler for SIGHUP, or 0 until step 2.
        self._main_thread = 0
        self._is_drained = False
        self._lock = OsLock()

    def listen(self) -> None:
        """Start to listen for the signals. Call this method on the worker's main thread."""
        # These are not a module constant, because Windows has no SIGHUP.
        self._numbers = signal.SIGHUP, signal.SIGINT, signal.SIGTERM
        self._main_thread = unpatched("_thread", "get_ident")()
        reader, writer = os.pipe()
        os.set_blocking(writer, False)
        signal.set_wakeup_fd(writer, warn_on_full_buffer=False)

        for number in self._numbers:
            signal.signal(number, self._exit_if_loading)

        self._python_handler = c_handler(signal.SIGTERM)

        start_thread(lambda: self._stop_on_signal(reader), "waypost drain")

    def hold(self) -> bool:
        """Replace uWSGI's signal handlers. Return False if uWSGI has not installed them yet.

        uWSGI installs the handlers after it has loaded the application, and that of SIGTERM last.
        """
        with self._lock:
            has_lost_handlers = c_handler(signal.SIGTERM) != self._python_handler
            if has_lost_handlers and not self._is_drained:
                self._restore_python_handlers()
        return not self._is_loading

    def _restore_python_handlers(self) -> None:
        """Save uWSGI's handler for SIGHUP, and put Python's handlers back."""
        hangup_handler = c_handler(signal.SIGHUP)
        if hangup_handler != self._python_handler:
            self._graceful_handler = hangup_handler
        for number in self._numbers:
            set_c_handler(number, self._python_handler)

    @property
    def _is_loading(self) -> bool:
        return not self._graceful_handler

    def _exit_if_loading(self, _number: int, _frame: object) -> None:
        # A worker that hangs while it imports the application must still be able to stop.
        if self._is_loading:
            os._exit(1)

    def _wait_for_signal(self, reader: int) -> int:
        """Block until a stop signal arrives, and return its number."""
        while True:
            # Python writes the number of each signal to the wakeup descriptor, as one byte.
            number = os.read(reader, 1)[0]
            if number in self._numbers:
                return number

    def _stop_on_signal(self, reader: int) -> None:
        number = self._wait_for_signal(reader)
        if self._is_loading:
            return  # ``_exit_if_loading`` ends the worker.

        is_reload = number == signal.SIGHUP and _hangup_means_reload(running_uwsgi())
        leave_all(observers.copy(), drain=not is_reload)

        # Only on SIGHUP does a worker finish its requests before it exits.
        with self._lock:
            self._is_drained = True
            set_c_handler(signal.SIGHUP, self._graceful_handler)
        signal.pthread_kill(self._main_thread, signal.SIGHUP)


_signals: Final = _StopSignals()
