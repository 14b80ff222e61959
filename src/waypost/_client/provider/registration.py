"""The provider's handle to a registered instance.

``Registry.register`` returns a ``PendingRegistration``, and awaiting that yields a
``Registration``. Its methods change the desired state in the client's session, and then call
``ClientSession.settle``, which waits until the registry has acknowledged the change.
"""

import asyncio
from collections.abc import Generator, Mapping, Sequence
from contextlib import suppress
from typing import Final
from warnings import warn

import msgspec

from waypost._base.os.client_thread import on_client_loop
from waypost._base.os.crashes import crash_of
from waypost._base.os.safe_logging import SafeLogger
from waypost._base.protocol.instance_address import refuse_wildcard
from waypost._base.protocol.native import provider_wire
from waypost._client.provider.check import Check, complete_checks, validate_checks
from waypost._client.provider.desired_state import DesiredInstance, RegistrationState, renamed
from waypost._client.provider.own_host import random_id
from waypost._client.provider.session import GOODBYE_S, ClientSession
from waypost._client.settings.arguments import (
    validate_choice,
    validate_own_meta,
    validate_tags,
    validate_types,
)
from waypost.errors import Invalid, Superseded, Unavailable, WaypostError
from waypost.model import HEALTHS, Health, Instance, validate_instance, validate_ttl, validate_why

log = SafeLogger("waypost.client")

WHY_DRAINING: Final = "drain requested"


class Registration:
    """A handle to a registered instance.

    Create it with ``Registry.register``. The instance is registered again automatically after a
    reconnect or a registry restart.

    If another process registers an id that you have chosen, ``state`` becomes "superseded",
    ``ended`` returns, and methods that change the instance raise ``Superseded``.
    """

    def __init__(self, session: ClientSession, desired: DesiredInstance) -> None:
        self._client_loop = session.client_loop
        self._session = session
        self._desired = desired

    @property
    def instance(self) -> Instance:
        """The registered instance, including the incarnation that the registry assigned."""
        return self._desired.instance

    @property
    def health(self) -> Health:
        """The health state that this process last set. Health checks do not affect this value."""
        return self._desired.health

    @property
    def state(self) -> RegistrationState:
        """The current state of the registration.

        The state is "pending" until the registry acknowledges the instance, then "registered", and
        "leaving" during deregistration. The final states are "left", "superseded" (another process
        registered the same id) and "refused" (the registry rejected the instance). With
        ``$WAYPOST_REGISTER`` set to "0", the state is "disabled" until the registration ends.
        """
        return self._desired.state

    @property
    def error(self) -> WaypostError | None:
        """The error that ended the registration, or None if it is active or ended normally."""
        return self._desired.error

    @on_client_loop
    async def set_health(self, health: Health, why: str = "") -> None:
        """Set the health state of the instance.

        If the registry does not respond within the client's timeout, this logs a warning and
        returns. The change is then sent as soon as possible.

        Args:
            health: The new state: "starting", "passing", "warning", "critical" or "draining". Only
                "passing" and "warning" instances receive calls.
            why: A human-readable reason of at most 512 characters.

        Raises:
            Invalid: An argument is invalid.
            Superseded: Another process has registered the same id.
            Rejected: The instance has been deregistered, or the registry rejected the change.
        """
        validate_choice("health", health, HEALTHS)
        validate_why(why)
        self._session.desired_state.alter(self._desired, health=health, why=why)
        await self._until_acknowledged()

    @on_client_loop
    async def update(
        self,
        *,
        weight: float | None = None,
        zone: str | None = None,
        version: str | None = None,
        tags: Sequence[str] | None = None,
        meta: Mapping[str, str] | None = None,
        checks: Sequence[Check] | None = None,
    ) -> None:
        """Update the instance. Arguments that are None leave their field unchanged.

        If the registry does not respond within the client's timeout, this logs a warning and
        returns. The change is then sent as soon as possible.

        Args:
            weight: The new weight, from 0 to 65535. A weight of 0 drains the instance.
            zone: The new availability zone.
            version: The new version.
            tags: The tags that replace the current tags.
            meta: The pairs that replace the current metadata.
            checks: The health checks that replace the current checks.

        Raises:
            Invalid: An argument is invalid.
            Superseded: Another process has registered the same id.
            Rejected: The instance has been deregistered, or the registry rejected the change.
        """
        arguments = {
            "weight": weight,
            "zone": zone,
            "version": version,
            "tags": None if tags is None else validate_tags(tags),
            "meta": None if meta is None else validate_own_meta(meta),
        }
        changes = {field: value for field, value in arguments.items() if value is not None}
        validate_types(**changes)

        instance = msgspec.structs.replace(self.instance, **changes)
        instance = validate_instance(instance)
        all_checks = validate_checks(checks)

        # Validate the checks now, so that errors are raised here and not in the background.
        checks_in_effect = self._desired.checks if checks is None else all_checks
        complete_checks(checks_in_effect or (), instance)

        self._session.desired_state.alter(self._desired, instance=instance, checks=all_checks)
        await self._until_acknowledged()

    @on_client_loop
    async def drain(self, deadline: float = 10.0) -> provider_wire.Drained:
        """Stop new calls to the instance, and wait until all watching consumers have confirmed.

        The instance stays registered. Call ``set_health("passing")`` to undo the drain.

        Args:
            deadline: The maximum time to wait for confirmations, in seconds.

        Returns:
            The result, whose ``unseen`` field counts the consumers that had not confirmed by the
            deadline. Its ``unreached`` field names the nodes whose consumers could not be asked.
            If there are such nodes, a warning is logged.

        Raises:
            Invalid: The deadline is out of range.
            Superseded: Another process has registered the same id.
            Rejected: The instance has been deregistered.
            Denied: The token may not drain this instance.
            Unavailable: The registry did not respond in time.
        """
        return await self._drain(deadline, is_stopping=False)

    @on_client_loop
    async def _drain(self, deadline: float, *, is_stopping: bool) -> provider_wire.Drained:
        await self._session.settle(self._desired)
        self._session.desired_state.set_health_locally(self._desired, "draining", WHY_DRAINING)
        if not self._session.registers:
            return provider_wire.Drained(revision=0, watchers=0, unseen=0, unreached=())

        instance = self.instance
        try:
            drained = await self._session.drain(
                instance.service,
                instance.id,
                deadline,
                instance.incarnation,
                is_stopping=is_stopping,
            )
        except Superseded:
            if self.instance.id == instance.id:
                raise
            # Another process has taken over the default id, and this instance has switched to a
            # secondary id. Drain it under that id.
            return await self._drain(deadline, is_stopping=is_stopping)

        if drained.unreached:
            log.warning(
                "Consumers on unreachable nodes (%s) could not confirm the drain of %s/%s, and may "
                "still call it.",
                ", ".join(drained.unreached),
                instance.service,
                instance.id,
            )
        return drained

    @on_client_loop
    async def deregister(self) -> None:
        """Remove the instance, and wait until the registry has acknowledged the removal.

        This has no effect if the registration has already ended.

        Raises:
            Unavailable: The registry did not respond in time. The client keeps retrying in the
                background.
        """
        self._session.leave(self._desired)
        if not self._desired.has_ended:
            await self._session.settle(self._desired)

    @on_client_loop
    async def ended(self) -> WaypostError | None:
        """Wait until the registration ends.

        Returns:
            The error that ended the registration, such as ``Superseded``, or None if this client
            deregistered the instance.
        """
        return await self._session.ended(self._desired)

    @on_client_loop
    async def leave(self) -> None:
        """Deregister the instance on a best-effort basis.

        If the registry does not respond within a second, this logs a warning instead of raising,
        and the instance is left to the registry to evict.
        """
        self._session.leave(self._desired)
        if self._desired.has_ended:
            return

        try:
            await self._session.settle(self._desired, GOODBYE_S)
        except Unavailable as error:
            log.warning(
                "Could not deregister %s, so it stays until the registry evicts it. %s",
                self._desired.instance.id,
                error,
            )

    async def _until_acknowledged(self) -> None:
        try:
            await self._session.settle(self._desired)
        except Unavailable as error:
            log.warning("The update of %s will be sent later. %s", self._desired.instance.id, error)
            self._session.log_acknowledgment(self._desired, "The update of %s is stored now.")


def refusal_of(registration: Registration) -> WaypostError | None:
    """Return the error with which the registry refuses an instance. For internal use only."""
    return registration._session.refusal(registration._desired)  # pyright: ignore[reportPrivateUsage]


async def withdraw(registration: Registration) -> bool:
    """End a registration that was never stored, or else return False. For internal use only."""
    return await registration._session.withdraw(registration._desired)  # pyright: ignore[reportPrivateUsage]


def note_crash(registration: Registration, crash: str) -> None:
    """Make an instance's deregistration report a crash. For internal use only."""
    registration._desired.crash = crash  # pyright: ignore[reportPrivateUsage]


class PendingRegistration:
    """The result of ``Registry.register``. Await it, or use it in ``async with``.

    Both forms register the instance and yield a ``Registration``. ``async with`` also deregisters
    the instance at the end of the block. Like a coroutine, it emits a ``RuntimeWarning`` if it is
    never used.
    """

    def __init__(self, request: RegistrationRequest) -> None:
        self._request = request
        self._registration: Registration | None = None
        self._is_used = False

    def __del__(self) -> None:
        if not self._is_used:
            warn(
                "'Registry.register' was never awaited, so nothing was registered. Use "
                "'await registry.register(...)' or 'async with registry.register(...)'.",
                RuntimeWarning,
                stacklevel=2,
                source=self,
            )

    def _use(self) -> RegistrationRequest:
        self._is_used = True
        return self._request

    def __await__(self) -> Generator[object, None, Registration]:
        return self._use().start().__await__()

    async def __aenter__(self) -> Registration:
        self._registration = await self
        return self._registration

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        assert self._registration is not None
        note_crash(self._registration, crash_of(error))
        await self._registration.leave()


def request_of(pending: PendingRegistration) -> RegistrationRequest:
    """Return the ``RegistrationRequest`` of a pending registration. For internal use only."""
    return pending._use()  # pyright: ignore[reportPrivateUsage]


class RegistrationRequest:
    """Validates the arguments of ``Registry.register``, and performs the registration."""

    def __init__(
        self,
        session: ClientSession,
        instance: Instance,
        *,
        host: str | None,
        id: str | None,
        ttl: float,
        grace: float,
        health: Health,
        checks: Sequence[Check] | None,
        wait: float | None,
    ) -> None:
        """Validate the arguments, and raise ``Invalid`` if any is out of range.

        If ``host`` or ``id`` is None, the corresponding field of ``instance`` is a placeholder.
        """
        validate_types(ttl=ttl, grace=grace, wait=wait)
        validate_choice("health", health, HEALTHS)

        self._ttl_ms = round(ttl * 1000)
        self._grace_ms = round(grace * 1000)
        validate_ttl(self._ttl_ms)
        if wait is not None and wait < 0:
            raise Invalid(
                f"The wait must not be negative, but is {wait:g} s. Use 0 to fail without waiting.",
                field="wait",
            )
        if self._grace_ms < 0:
            raise Invalid(
                f"The grace period must not be negative, but is {grace:g} s. Use 0 to disable it.",
                field="grace",
            )
        refuse_wildcard(host)

        # The service's name in the program, without the default namespace.
        self._name = instance.service

        instance = validate_instance(instance)
        if id is None:
            instance = msgspec.structs.replace(instance, id=random_id(instance))

        self._client_loop = session.client_loop

        # The health checks, or None if the caller did not specify any.
        self._checks = validate_checks(checks)

        # Validate the checks now, so that errors are raised here and not in the background.
        complete_checks(self._checks or (), instance)
        self._health: Health = health

        # Whether an unreachable registry leaves the registration pending instead of failing it.
        # That never applies to a permanent instance (one without a TTL). Programs often exit right
        # after registering such an instance, and a pending registration would then be lost.
        self._allows_background = wait is None and self._ttl_ms != 0
        # How long to wait for an unreachable registry. 0 means the client's timeout, except that a
        # client that has never connected stops waiting once every address has failed.
        self._wait_s = wait or 0.0

        self._session = session
        self._instance = instance
        self._has_default_id = id is None

        # False if the caller reports the registry's refusals itself.
        self.logs_refusal = True

        # The desired state of the instance, once it has been added to the session.
        self._desired: DesiredInstance | None = None

    def go_on_from(self, instance_id: str, incarnation: int) -> None:
        """Reuse the instance id and incarnation number of another worker process.

        Consumers then see the same instance as before, even though a different process has
        registered it.
        """
        self._instance = msgspec.structs.replace(
            self._instance, id=instance_id, incarnation=incarnation
        )

    async def start(self) -> Registration:
        """Register the instance, and wait for the registry to acknowledge it.

        If the registry is unreachable and background registration is allowed, return a registration
        in the "pending" state.
        """
        try:
            return await self._start()
        except BaseException:
            self.give_up()
            raise

    def give_up(self) -> None:
        """Cancel the registration, because ``start`` has failed or was interrupted.

        The caller then has no ``Registration`` with which to deregister the instance.
        """

        def leave() -> None:
            if self._desired is not None:
                self._session.leave(self._desired)

        with suppress(Unavailable):  # A closed client has no registrations to cancel.
            self._client_loop.soon(leave)

    @on_client_loop
    async def _start(self) -> Registration:
        session = self._session
        is_reached = session.registers and await self._wait_for_registry()
        desired = self._desired = session.begin(
            renamed(self._instance, session.namespace.qualify(self._name)),
            name=self._name,
            ttl_ms=self._ttl_ms,
            grace_ms=self._grace_ms,
            health=self._health,
            checks=self._checks,
            has_default_id=self._has_default_id,
        )
        # A caller that waits for the result gets a denial as an error.
        desired.is_denial_final = not self._allows_background
        desired.is_namespace_assumed = not session.namespace.is_certain(self._name)

        has_warned = session.registers and not is_reached
        try:
            if is_reached:
                await session.settle(desired)
        except Unavailable as error:
            if not self._allows_background:
                raise
            if self.logs_refusal or session.refusal(desired) is None:
                log.warning(
                    "%s is not registered yet, and the client will keep retrying. %s",
                    desired.instance.id,
                    error,
                )
                has_warned = True

        if has_warned:
            session.log_acknowledgment(desired, "%s is registered now.")

        # From now on, nobody could receive a denial as an error, so the client retries instead.
        desired.is_denial_final = False
        session.verify(desired)  # Log a warning later if the registry cannot reach the instance.
        return Registration(session, desired)

    async def _wait_for_registry(self) -> bool:
        """Wait for a connection to the registry, and return True once it is established.

        If the registry is unreachable, raise ``Unavailable``. If background registration is
        allowed, log a warning and return False instead.
        """
        channel = self._session.channel
        has_own_timeout = self._wait_s != 0
        timeout_s = self._wait_s if has_own_timeout else self._session.timeout_s
        try:
            async with asyncio.timeout(timeout_s):
                await channel.connected(
                    give_up="never" if has_own_timeout else "if_never_connected"
                )
        except TimeoutError, Unavailable:
            error = channel.unavailable()
            if not self._allows_background:
                raise error from None
            log.warning(
                "The instance is not registered yet, and the client will keep retrying. %s", error
            )
            return False
        return True


async def drain_to_stop(registration: Registration, deadline_s: float) -> provider_wire.Drained:
    """Drain the instance of a stopping provider, without a wait if it is its service's last one."""
    return await registration._drain(deadline_s, is_stopping=True)  # pyright: ignore[reportPrivateUsage]
