"""Keeps the registration of one instance in line with its server, and follows its readiness.

An instance becomes ready when the registry reports that it is healthy and that its version is
accepted. The registrar then stops polling, because a later verdict or an outage of the registry
must not take running servers out of a load balancer. That includes a refused token, because a login
can expire during an outage, and a registry that has lost its data refuses every token.
"""

import asyncio
from functools import partial
from typing import Any, Final, NamedTuple

from waypost._client.core import ClientCore
from waypost._client.provider.registration import Registration, note_crash, refusal_of, request_of
from waypost._client.readiness import follow_readiness
from waypost._client.registry import Registry
from waypost._client.settings.namespace import verbatim
from waypost._client.settings.options import connect_options
from waypost._client.settings.variables import NOT_REGISTERED
from waypost._lifecycle.check_log import log_checks
from waypost._lifecycle.server import Ending, Events, Server
from waypost._lifecycle.settings import InstanceSettings
from waypost._lifecycle.sockets import Listening
from waypost._os.crashes import crash_at_exit
from waypost._os.safe_logging import SafeLogger
from waypost._os.tasks import start_task
from waypost._protocol.routing.readiness import ReadyRequest, ReadyState
from waypost.errors import Denied, Unavailable, WaypostError

log = SafeLogger("waypost.integrations")

_STATIC_REGISTRY: Final = (
    "is not registered, because the registry's address is a static list. To register it, set "
    "$WAYPOST to the address of a registry."
)
_UPDATABLE: Final = {"meta", "tags", "version", "weight", "zone"}
"""The arguments that can change without a new registration."""


class Predecessor(NamedTuple):
    """The instance that another worker has owned, and that this process continues."""

    id: str
    incarnation: int
    """The incarnation of the instance, which is above 0 if that worker had registered it."""


class Registrar:
    """Registers, updates and deregisters one instance. A ``Lifecycle`` decides when.

    The first ``update`` opens a client and registers the instance. A later one sends the settings
    that have changed, or registers anew if they cannot be updated. Once the instance is registered,
    background tasks follow its readiness and log its health checks. ``leave`` ends all of that.

    Attributes:
        core: The client of the registry, or None while there is none.
        registration: The instance's registration, or None while there is none.
        verdict: The registry's latest response about the readiness of the instance.
        is_refused: Whether a refusal was reported, and no registration has succeeded since.
        predecessor: The instance that the next registration continues, if any.
        ending: How the lifecycle ends, or None until it has been told to stop.
    """

    def __init__(self, server: Server, events: Events) -> None:
        self._server = server
        self._events = events

        self.core: ClientCore | None = None
        self.registration: Registration | None = None
        self.verdict: ReadyState = "unregistered"
        self.is_refused = False
        self.predecessor: Predecessor | None = None
        self.ending: Ending | None = None

        self._applied: dict[str, Any] = {}
        """The settings that ``_apply`` has last seen. If it is empty, ``_apply`` tries again."""
        self._is_announced = False
        """Whether ``Events.registered`` has been called. A refusal resets it."""
        self._following: asyncio.Task[None] | None = None
        """The task that keeps ``verdict`` up to date."""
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
            server.report_to(core, registration)  # The full name is now certain.
            self._events.registered(registration.instance, server.library)

        if self._following is None:
            follow = partial(self._follow_readiness, core, registration)
            self._following = start_task("readiness", follow)

        checks = server.settings.get("checks")
        if checks and self._check_log is None:
            interval_s = min(check.interval for check in checks)
            log_changes = partial(log_checks, core, registration, interval_s)
            self._check_log = start_task("check log", log_changes)

    async def _apply(self, settings: InstanceSettings, listening: Listening) -> None:
        """Register the instance, or change it if its settings or its address have changed."""
        arguments = self._server.arguments(listening)
        client_settings = {key: settings.get(key) for key in ("registry", "namespace", "registers")}
        before = self._applied
        self._applied = arguments | client_settings

        all_keys = before.keys() | self._applied.keys()
        changed = {key for key in all_keys if before.get(key) != self._applied.get(key)}
        if not changed:
            return

        updatable = _UPDATABLE & arguments.keys()
        is_update = self.registration is not None and changed <= updatable
        needs_new_verdict = "version" in changed or not is_update
        if before and needs_new_verdict:
            self._stop_following()
            self.verdict = "unregistered"

        if self.registration is not None and is_update:
            await self.registration.update(**{key: arguments[key] for key in changed})
        else:
            await self.leave()
            await self._register(settings, arguments)

    async def _register(self, settings: InstanceSettings, arguments: dict[str, Any]) -> None:
        """Open a client and register the instance, unless the settings turn registration off."""
        options = connect_options(settings.get("registry"), namespace=settings.get("namespace"))
        if options.static is not None or not settings.get("registers", True):
            why = NOT_REGISTERED if options.static is None else _STATIC_REGISTRY
            log.warning("%s %s", settings.name, why)
            self.verdict = "ready"
            return

        core = ClientCore(options)
        self.core = core
        request = request_of(Registry(core).register(**arguments))

        predecessor = self.predecessor
        self.predecessor = None
        self._is_announced = False
        if predecessor is not None:
            request.go_on_from(predecessor.id, predecessor.incarnation)
            self._is_announced = predecessor.incarnation > 0

        try:
            self.registration = await request.start()
        except (Unavailable, Denied):
            # The client does not retry the registration of a permanent instance. Forget the
            # settings, so that the next update retries it, unless the user has set "wait".
            if "wait" not in arguments:
                self._applied = {}
            raise
        self._server.report_to(core, self.registration)

    async def _follow_readiness(self, core: ClientCore, registration: Registration) -> None:
        """Update ``verdict`` until it is "ready", and then wait for the end of the registration."""
        while self.verdict != "ready":
            instance = registration.instance
            request = ReadyRequest(verbatim(instance.service), instance.version, instance.id)
            async for status, error in follow_readiness(core, request):
                state = status.state
                if registration.instance.id != instance.id:
                    break  # The instance has got another id, so start again with that one.

                # Log each new reason, because Kubernetes does not show the body of a failed probe.
                # "unhealthy" is left out, because every check fails until it first passes.
                is_new_reason = state not in (self.verdict, "ready", "unhealthy")
                if is_new_reason and self.ending is None:
                    log.announce(f"{instance.service} is not ready. {error or status.why}")
                self.verdict = state
                self._events.updated()

        await registration.ended()
        self._server.changed.set()

    def _stop_following(self) -> None:
        if self._following is not None:
            self._following.cancel()
            self._following = None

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
        self._stop_following()
        self.stop_check_log()
        core = self.core
        if core is None:
            return

        registration = self.registration
        if self.ending == "disconnect":
            await self._events.hand_over()
            await core.disconnect()
        elif registration is not None and registration.error is None:
            if core.traffic is not None:
                core.traffic.report()
            crash = self._server.crash or crash_at_exit()
            note_crash(registration, crash)
            await registration.leave()
            if registration.state != "leaving":  # Otherwise, leave() has logged a warning.
                self._events.deregistered(registration.instance, crash)

        await core.close()
        self.core = None
        self.registration = None
