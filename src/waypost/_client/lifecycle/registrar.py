"""Keeps the registration of one instance in line with its server, and follows its readiness.

It also logs when the instance's checks fail and recover, which only the registry knows.
"""

import asyncio
import logging
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from waypost._base.net.host_port import join_host_port
from waypost._base.os.crashes import crash_at_exit
from waypost._base.os.safe_logging import SafeLogger
from waypost._base.os.tasks import start_task
from waypost._base.protocol.health_checks import CheckState
from waypost._base.protocol.routing.readiness import ReadyRequest, ReadyState
from waypost._client.core import ClientCore
from waypost._client.lifecycle.claim import Claim
from waypost._client.lifecycle.server import Ending, Events, Server
from waypost._client.lifecycle.settings import InstanceSettings
from waypost._client.lifecycle.sockets import Listening
from waypost._client.provider.registration import Registration, note_crash, refusal_of, request_of
from waypost._client.readiness import follow_readiness
from waypost._client.registry import TTL_DEFAULT_S, Registry
from waypost._client.settings.namespace import verbatim
from waypost._client.settings.options import connect_options
from waypost._client.settings.variables import NOT_REGISTERED
from waypost.errors import Denied, Unavailable, WaypostError
from waypost.model import Record

log = SafeLogger("waypost.integrations")

_OUTPUT_CHARS_MAX: Final = 500  # How much of a check's output to log. It can be a whole page.

_STATIC_REGISTRY: Final = (
    "is not registered, because the registry's address is a static list. To register it, set "
    "$WAYPOST to the address of a registry."
)
# The arguments that can change without a new registration.
_UPDATABLE: Final = {"meta", "tags", "version", "weight", "zone"}
# The settings that configure the client, and are not arguments of the registration.
_CLIENT_KEYS: Final = ("registry", "namespace", "registers")
# The pause before a refused replica tries again. Each attempt takes an entry in the log.
_REFUSED_S: Final = 30.0


class Predecessor(NamedTuple):
    """The instance that another worker has registered, and that this process continues."""

    id: str

    # The incarnation of the instance, or 0 if that worker had not registered it yet.
    incarnation: int


class Registrar:
    """Registers, updates and deregisters one instance. A ``Lifecycle`` decides when.

    The first ``update`` opens a client and registers the instance. A later one sends the settings
    that have changed, or registers anew if they cannot be updated. Once the instance is registered,
    background tasks follow its readiness and log its health checks. ``leave`` ends all of that.

    A server with a ``Claim`` registers only when that allows it, and never gives up. Its client
    stays open meanwhile, and each ``update`` takes another look at the instance id.
    """

    def __init__(self, server: Server, events: Events) -> None:
        self._server = server
        self._events = events

        self.core: ClientCore | None = None
        self.registration: Registration | None = None

        # The registry's latest response about the instance.
        self.readiness: ReadyState = "unregistered"

        # Whether a refusal was reported, and no registration has succeeded since.
        self.is_refused = False

        # The instance that the next registration continues. A process that takes over from another
        # worker sets it before the first `update`.
        self.predecessor: Predecessor | None = None

        # How the lifecycle ends. `Lifecycle.stop` sets it, and `leave` acts on it.
        self.ending: Ending | None = None

        # The settings that `_apply` has last seen. If it is empty, `_apply` tries again.
        self._applied: dict[str, Any] = {}

        # Whether the current registration has been announced. A refusal resets it.
        self._is_announced = False

        self._following: asyncio.Task[None] | None = None  # The task that updates `readiness`.
        self._check_log: asyncio.Task[None] | None = None
        # The event loop time at which the registry last refused the instance for good.
        self._refused_at_s: float | None = None
        self._why_waiting = ""  # The latest logged reason why the claim is waiting.

    async def update(self, listening: Listening) -> None:
        server = self._server
        if self.core is not None:
            # A frozen server must not look alive, so its connection to the registry is suspended.
            if server.is_frozen:
                self.core.channel.suspend("the server is frozen")
            else:
                self.core.channel.resume()

        try:
            if server.claim is not None:
                await self._drop_failed_registration(server.claim)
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
        # The announcement below has the level INFO, which a log that shows warnings may hide.
        if self.is_refused or self._why_waiting:
            level = logging.ERROR if self.is_refused else logging.WARNING
            log.log(level, "%s is registered now.", server.settings.name)
        self.is_refused = False
        self._why_waiting = ""

        if not self._is_announced:
            self._is_announced = True
            # ``_register`` has made this call too, but possibly before the registry responded and
            # revealed the service's namespace. Repeating it tells the workers the full name.
            server.report_to(core, registration)
            self._events.registered(registration.instance, server.library)

        if self._following is None:
            follow = partial(self._follow_readiness, core, registration)
            self._following = start_task("readiness", follow)

        checks = server.settings.get("checks")
        if checks and self._check_log is None:
            interval_s = min(check.interval for check in checks)
            log_changes = partial(_log_checks, core, registration, interval_s)
            self._check_log = start_task("check log", log_changes)

    async def _follow_readiness(self, core: ClientCore, registration: Registration) -> None:
        """Update ``readiness`` until it is "ready", and then wait for the end of the registration.

        A later verdict or an outage of the registry must not take running servers out of a load
        balancer. That includes a refused token, because a login can expire during an outage, and a
        registry that has lost its data refuses every token.
        """
        has_logged = False
        while self.readiness != "ready":
            instance = registration.instance
            request = ReadyRequest(verbatim(instance.service), instance.version, instance.id)
            async for status, error in follow_readiness(core, request):
                state = status.state
                if registration.instance.id != instance.id:
                    break  # The instance has got another id, so start again with that one.

                # Log each new reason, because Kubernetes does not show the body of a failed probe.
                # "unhealthy" is left out, because every check fails until it first passes.
                is_new_reason = state not in (self.readiness, "ready", "unhealthy")
                if is_new_reason and self.ending is None:
                    log.announce(f"{instance.service} is not ready. {error or status.why}")
                    has_logged = True
                elif state == "ready" and has_logged:
                    log.announce(f"{instance.service} is ready now.")
                self.readiness = state
                self._events.updated()

        # The registry may end the registration, for example if another instance supersedes it.
        # Wake the lifecycle then, so that it reports the error without waiting for its next update.
        await registration.ended()
        self._server.changed.set()

    def _stop_following(self) -> None:
        if self._following is not None:
            self._following.cancel()
            self._following = None

    def _forget_readiness(self) -> None:
        self._stop_following()
        self.readiness = "unregistered"

    async def _apply(self, settings: InstanceSettings, listening: Listening) -> None:
        """Register the instance, or change it if its settings or its address have changed."""
        arguments = self._server.arguments(listening)
        old = self._applied
        new = arguments | {key: settings.get(key) for key in _CLIENT_KEYS}
        self._applied = new

        changed_keys = {key for key in old.keys() | new.keys() if old.get(key) != new.get(key)}
        if not changed_keys:
            is_waiting = self._server.claim is not None and self.registration is None
            if is_waiting and self.core is not None:
                await self._start_registration(self.core, arguments)
            return

        # An update sends new values, so it cannot remove an argument.
        can_update = changed_keys <= _UPDATABLE and changed_keys <= arguments.keys()
        if self.registration is not None and can_update:
            if "version" in changed_keys:
                self._forget_readiness()
            await self.registration.update(**{key: arguments[key] for key in changed_keys})
            return

        is_first_attempt = not old
        if not is_first_attempt:  # The first attempt keeps a verdict that a predecessor has left.
            self._forget_readiness()
        await self.leave()
        await self._register(settings, arguments)

    async def _register(self, settings: InstanceSettings, arguments: dict[str, Any]) -> None:
        """Open a client and register the instance, unless the settings turn registration off."""
        options = connect_options(settings.get("registry"), namespace=settings.get("namespace"))
        if options.static is not None or not settings.get("registers", True):
            why = NOT_REGISTERED if options.static is None else _STATIC_REGISTRY
            log.warning("%s %s", settings.name, why)
            self.readiness = "ready"
            return

        self.core = ClientCore(options)
        await self._start_registration(self.core, arguments)

    async def _start_registration(self, core: ClientCore, arguments: dict[str, Any]) -> None:
        """Register the instance, unless its claim must wait."""
        claim = self._server.claim
        if claim is not None and not await self._is_id_free(claim, core, arguments):
            return

        request = request_of(Registry(core).register(**arguments))
        request.logs_refusal = False

        predecessor = self.predecessor
        self.predecessor = None
        self._is_announced = False
        if predecessor is not None:
            request.go_on_from(predecessor.id, predecessor.incarnation)
            was_registered = predecessor.incarnation > 0
            self._is_announced = was_registered  # The predecessor has then announced the instance.

        try:
            self.registration = await request.start()
        except Unavailable, Denied:
            # The client does not retry the registration of a permanent instance. Forget the
            # settings, so that the next update retries it, unless the user has set "wait".
            if "wait" not in arguments:
                self._applied = {}
            raise
        except WaypostError:
            self._refused_at_s = asyncio.get_running_loop().time()
            raise
        self._server.report_to(core, self.registration)

    async def _is_id_free(self, claim: Claim, core: ClientCore, arguments: dict[str, Any]) -> bool:
        """Ask the registry who has the instance id, and return the claim's decision."""
        loop = asyncio.get_running_loop()
        if self._refused_at_s is not None and loop.time() < self._refused_at_s + _REFUSED_S:
            return False

        instance_id = arguments.get("id")
        connection = core.channel.connection
        try:
            record = await _record_of(core, arguments["service"], instance_id)
        except WaypostError as error:
            claim.note_outage()
            if core.channel.refusal is not None or not isinstance(error, Unavailable):
                raise core.channel.refusal or error from None
            self._log_wait("The registry is unavailable, and the client will keep retrying.", error)
            return False

        if core.channel.connection is not connection:
            claim.note_outage()

        local_host = connection.local_host if connection else ""
        own_address = arguments.get("host") or local_host, arguments["port"]
        lease_s = arguments.get("ttl", TTL_DEFAULT_S)
        if claim.may_register(record, loop.time(), lease_s, own_address):
            return True

        if record is not None:
            address = join_host_port(record.instance.host, record.instance.port)
            self._log_wait(
                f"The instance at {address} has its id {instance_id}, so it waits until that is "
                "gone. If this machine is a copy of another one, deploy with it in --ssh."
            )
        return False

    def _log_wait(self, why: str, cause: object = "") -> None:
        if why != self._why_waiting:
            self._why_waiting = why
            name = self._server.settings.name
            log.warning("%s is not registered yet. %s", name, f"{why} {cause}".strip())

    async def _drop_failed_registration(self, claim: Claim) -> None:
        """Close a registration that has not succeeded or has ended, so that a new one follows."""
        registration = self.registration
        if registration is None:
            return

        if registration.state == "superseded":
            claim.note_superseded()
        elif registration.state == "refused":
            self._refused_at_s = asyncio.get_running_loop().time()
        elif registration.state != "pending" or refusal_of(registration) is not None:
            return
        # A pending registration is dropped too. It would be sent after an outage, without a look.

        self._applied = {}
        self._forget_readiness()
        await self.leave()

    def _report_refusal(self, error: WaypostError) -> None:
        if not self.is_refused:
            self.is_refused = True
            self._is_announced = False
            is_final = self.registration is None or self.registration.error is not None
            self._events.refused(self._server.settings.name, error, is_final=is_final)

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
        was_registered = registration.instance.incarnation != 0
        if is_confirmed and was_registered:
            self._events.deregistered(registration.instance, crash)


async def _record_of(core: ClientCore, service: str, instance_id: str | None) -> Record | None:
    """Return an instance as the whole cluster knows it now, or None if it is not registered."""
    result = await Registry(core).resolve(service, health="any", consistency="linearizable")
    return next((record for record in result.records if record.instance.id == instance_id), None)


async def _log_checks(core: ClientCore, registration: Registration, interval_s: float) -> None:
    """Log each time that the instance's checks begin to fail or pass again, until canceled.

    This polls as often as the checks run, because a watch would send all of the service's changes.
    """
    is_failing = False
    while True:
        await asyncio.sleep(interval_s)
        instance = registration.instance
        service = verbatim(instance.service)
        name = f"{instance.service}/{instance.id}"

        with suppress(WaypostError):  # The client logs an outage itself.
            readiness = await core.readiness(ReadyRequest(service, instance=instance.id))
            state = readiness.state
            if is_failing and state in ("ready", "canary"):
                is_failing = False
                log.warning("The health checks of %s pass again.", name)
            elif state == "unhealthy" and not is_failing:
                results = (await Registry(core).checks(service)).checks
                is_failing = _log_failures(results, instance.id, name)


def _log_failures(results: Iterable[CheckState], instance_id: str, name: str) -> bool:
    """Log the failed checks of one instance. Return True if there are any."""
    has_logged = False
    for result in results:
        # A check that has not run yet is critical too, but has no output.
        has_failed = result.status == "critical" and bool(result.output)
        if result.id == instance_id and has_failed:
            has_logged = True
            why = result.output[:_OUTPUT_CHARS_MAX]
            log.warning("The health check %r of %s fails: %s", result.check.id, name, why)
    return has_logged
