"""Keeps the registration of one instance in line with its server."""

import asyncio
from functools import partial
from typing import Any, Final, NamedTuple

from waypost._client.core import ClientCore
from waypost._client.provider.registration import Registration, note_crash, refusal_of, request_of
from waypost._client.registry import Registry
from waypost._client.settings.options import connect_options
from waypost._client.settings.variables import NOT_REGISTERED
from waypost._lifecycle.check_log import log_checks
from waypost._lifecycle.readiness_follower import ReadinessFollower
from waypost._lifecycle.server import Ending, Events, Server
from waypost._lifecycle.settings import InstanceSettings
from waypost._lifecycle.sockets import Listening
from waypost._os.crashes import crash_at_exit
from waypost._os.safe_logging import SafeLogger
from waypost._os.tasks import start_task
from waypost.errors import Denied, Unavailable, WaypostError

log = SafeLogger("waypost.integrations")

_STATIC_REGISTRY: Final = (
    "is not registered, because the registry's address is a static list. To register it, set "
    "$WAYPOST to the address of a registry."
)
_UPDATABLE: Final = {"meta", "tags", "version", "weight", "zone"}
"""The arguments that can change without a new registration."""
_CLIENT_KEYS: Final = ("registry", "namespace", "registers")
"""The settings that configure the client, and are not arguments of the registration."""


class Predecessor(NamedTuple):
    """The instance that another worker has owned, and that this process continues."""

    id: str
    incarnation: int
    """The incarnation of the instance, or 0 if that worker had not registered it yet."""


class Registrar:
    """Registers, updates and deregisters one instance. A ``Lifecycle`` decides when.

    The first ``update`` opens a client and registers the instance. A later one sends the settings
    that have changed, or registers anew if they cannot be updated. Once the instance is registered,
    background tasks follow its readiness and log its health checks. ``leave`` ends all of that.

    Attributes:
        core: The client of the registry, or None while there is none.
        registration: The instance's registration, or None while there is none.
        readiness: The registry's verdict on the instance.
        is_refused: Whether a refusal was reported, and no registration has succeeded since.
        predecessor: The instance that the next registration continues. A process that takes over
            from another worker sets it before the first ``update``.
        ending: How the lifecycle ends. ``Lifecycle.stop`` sets it, and ``leave`` acts on it.
    """

    def __init__(self, server: Server, events: Events) -> None:
        self._server = server
        self._events = events

        self.core: ClientCore | None = None
        self.registration: Registration | None = None
        self.readiness = ReadinessFollower(server, events, lambda: self.ending is not None)
        self.is_refused = False
        self.predecessor: Predecessor | None = None
        self.ending: Ending | None = None

        self._applied: dict[str, Any] = {}
        """The settings that ``_apply`` has last seen. If it is empty, ``_apply`` tries again."""
        self._is_announced = False
        """Whether the current registration has been announced. A refusal resets it."""
        self._check_log: asyncio.Task[None] | None = None
        """The task that logs the changes of the instance's checks."""

    async def update(self, listening: Listening) -> None:
        """Bring the registry up to date with the server."""
        server = self._server
        if self.core is not None:
            # A frozen server must not look alive, so its connection to the registry is suspended.
            if server.is_frozen:
                self.core.channel.suspend("the server is frozen")
            else:
                self.core.channel.resume()

        try:
            await self._apply(server.settings, listening)
        except WaypostError as error:
            self._report_refusal(error)

        registration = self.registration
        if self.core is None or registration is None:
            return
        self.core.session.set_unable(server.why_unable)

        refusal = refusal_of(registration)
        if refusal is not None:
            self._report_refusal(refusal)
        elif registration.state == "registered":
            self._on_registered(self.core, registration)

    def _on_registered(self, core: ClientCore, registration: Registration) -> None:
        """Announce the instance and start the tasks that follow it, unless that has happened."""
        server = self._server
        self.is_refused = False
        if not self._is_announced:
            self._is_announced = True
            # ``_register`` has made this call too, but possibly before the registry responded and
            # revealed the service's namespace. Repeating it tells the workers the full name.
            server.report_to(core, registration)
            self._events.registered(registration.instance, server.library)

        self.readiness.follow(core, registration)

        checks = server.settings.get("checks")
        if checks and self._check_log is None:
            interval_s = min(check.interval for check in checks)
            log_changes = partial(log_checks, core, registration, interval_s)
            self._check_log = start_task("check log", log_changes)

    async def _apply(self, settings: InstanceSettings, listening: Listening) -> None:
        """Register the instance, or change it if its settings or its address have changed."""
        arguments = self._server.arguments(listening)
        old = self._applied
        new = arguments | {key: settings.get(key) for key in _CLIENT_KEYS}
        self._applied = new

        changed_keys = {key for key in old.keys() | new.keys() if old.get(key) != new.get(key)}
        if not changed_keys:
            return

        # An update sends new values, so it cannot remove an argument.
        can_update = changed_keys <= _UPDATABLE and changed_keys <= arguments.keys()
        if self.registration is not None and can_update:
            if "version" in changed_keys:
                self.readiness.reset()
            await self.registration.update(**{key: arguments[key] for key in changed_keys})
            return

        is_first_attempt = not old
        if not is_first_attempt:  # The first attempt keeps a verdict that a predecessor has left.
            self.readiness.reset()
        await self.leave()
        await self._register(settings, arguments)

    async def _register(self, settings: InstanceSettings, arguments: dict[str, Any]) -> None:
        """Open a client and register the instance, unless the settings turn registration off."""
        options = connect_options(settings.get("registry"), namespace=settings.get("namespace"))
        if options.static is not None or not settings.get("registers", True):
            why = NOT_REGISTERED if options.static is None else _STATIC_REGISTRY
            log.warning("%s %s", settings.name, why)
            self.readiness.verdict = "ready"
            return

        core = ClientCore(options)
        self.core = core
        request = request_of(Registry(core).register(**arguments))

        predecessor = self.predecessor
        self.predecessor = None
        self._is_announced = False
        if predecessor is not None:
            request.go_on_from(predecessor.id, predecessor.incarnation)
            was_registered = predecessor.incarnation > 0
            self._is_announced = was_registered  # The predecessor has then announced the instance.

        try:
            self.registration = await request.start()
        except (Unavailable, Denied):
            # The client does not retry the registration of a permanent instance. Forget the
            # settings, so that the next update retries it, unless the user has set "wait".
            if "wait" not in arguments:
                self._applied = {}
            raise
        self._server.report_to(core, self.registration)

    def _report_refusal(self, error: WaypostError) -> None:
        if not self.is_refused:
            self.is_refused = True
            self._is_announced = False
            self._events.refused(self._server.settings.name, error)

    def stop_check_log(self) -> None:
        if self._check_log is not None:
            self._check_log.cancel()
            self._check_log = None

    async def leave(self) -> None:
        """Deregister the instance or hand it over, and close the client."""
        self.readiness.stop()
        self.stop_check_log()
        core = self.core
        if core is None:
            return

        if self.ending == "disconnect":  # Another process takes over the instance.
            await self._events.hand_over()
            await core.disconnect()
        elif self.registration is not None and self.registration.error is None:
            await self._deregister(core, self.registration)

        await core.close()
        self.core = None
        self.registration = None

    async def _deregister(self, core: ClientCore, registration: Registration) -> None:
        """Send the last traffic report, and deregister with the cause of a crash, if any."""
        if core.traffic is not None:
            core.traffic.report()
        crash = self._server.crash or crash_at_exit()
        note_crash(registration, crash)
        await registration.leave()

        # If the registry has not responded, the state stays "leaving", and a warning was logged.
        is_confirmed = registration.state != "leaving"
        if is_confirmed:
            self._events.deregistered(registration.instance, crash)
