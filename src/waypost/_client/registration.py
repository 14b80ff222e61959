"""One registered instance, from the asking for it to its end: what a provider holds.

``Registry.register`` returns a ``PendingRegistration``; awaited, it becomes a ``Registration``.
"""

import asyncio
import logging
import re
import secrets
import socket
from collections.abc import Generator, Mapping, Sequence
from contextlib import suppress
from typing import Final

import msgspec

from waypost._client.check import Check, checks_for
from waypost._client.desired_state import HOST_TO_FIND, DesiredInstance, RegistrationState
from waypost._client.session import GOODBYE_S, ClientSession
from waypost._client.thread import on_client_loop
from waypost._protocol import wire
from waypost._protocol.agents.descriptions import chunks_in
from waypost.errors import Invalid, Unavailable, WaypostError
from waypost.model import (
    ID_CHARS_MAX,
    Health,
    Instance,
    validate_instance,
    validate_ttl,
    validate_why,
)

log = logging.getLogger("waypost.client")

WHY_DRAINING: Final = "drain asked for"
EVERYWHERE: Final = ("0.0.0.0", "::")
_NOT_OF_AN_ID = re.compile(r"[^A-Za-z0-9._:@-]+")


class Registration:
    """One registered instance, which is kept registered whatever happens to the registry.

    If another process registers the same id, this registration gives way as soon as it hears of
    that: ``state`` becomes ``superseded``, ``ended`` returns, and every method that would change
    the instance raises ``Superseded``.
    """

    def __init__(self, session: ClientSession, desired: DesiredInstance) -> None:
        self._client_loop = session.client_loop
        self._session = session
        self._desired = desired

    @property
    def instance(self) -> Instance:
        """What is registered, with the incarnation that the registry gave it."""
        return self._desired.instance

    @property
    def health(self) -> Health:
        """The health that this process last declared."""
        return self._desired.health

    @property
    def state(self) -> RegistrationState:
        """``pending``, ``registered``, ``leaving``, ``left``, ``superseded`` or ``refused``."""
        return self._desired.state

    @property
    def error(self) -> WaypostError | None:
        """Why it is not registered any more, if that was not asked for here."""
        return self._desired.error

    @on_client_loop
    async def set_health(self, health: Health, why: str = "") -> None:
        """Declare how the instance is, and why, in at most 512 characters.

        If the registry cannot be told within the client's timeout, it will be as soon as it can.
        """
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
        """Change what is registered; what is left out stays as it is.

        If the registry cannot be told within the client's timeout, it will be as soon as it can.
        """
        given = {
            "weight": weight,
            "zone": zone,
            "version": version,
            "tags": None if tags is None else tuple(tags),
            "meta": None if meta is None else chunks_in(self.instance.meta) | dict(meta),
        }
        changes = {field: value for field, value in given.items() if value is not None}
        instance = msgspec.structs.replace(self.instance, **changes)
        instance = validate_instance(instance)
        all_checks = None if checks is None else tuple(checks)
        # For what it raises: a wrong check is refused at once.
        checks_for(instance, self._desired.checks if checks is None else checks)
        self._session.desired_state.alter(self._desired, instance=instance, checks=all_checks)
        await self._until_acknowledged()

    @on_client_loop
    async def drain(self, deadline: float = 10.0) -> wire.Drained:
        """Take the instance out of new picks, and wait until every watching consumer has noticed.

        Returns when none of them picks it any more (``unseen`` is 0), or after ``deadline`` s,
        with the number of those that had not confirmed by then.
        """
        await self._session.settle(self._desired)
        self._session.desired_state.assume(self._desired, "draining", WHY_DRAINING)
        instance = self.instance
        return await self._session.drain(
            instance.service, instance.id, deadline, instance.incarnation
        )

    @on_client_loop
    async def deregister(self) -> None:
        """Remove the instance; one that has ended already is left as it is."""
        self._session.leave(self._desired)
        if not self._desired.has_ended:
            await self._session.settle(self._desired)

    @on_client_loop
    async def ended(self) -> WaypostError | None:
        """Wait until it is registered no more; returns why, or None if that was asked for here."""
        return await self._session.ended(self._desired)

    @on_client_loop
    async def leave(self) -> None:
        """Deregister, or if no registry can be told now, leave that to the lease."""
        self._session.leave(self._desired)
        if self._desired.has_ended:
            return
        try:
            await self._session.settle(self._desired, GOODBYE_S)
        except Unavailable as error:
            log.warning(
                "%s could not be deregistered, and goes when its lease ends: %s",
                self._desired.instance.id,
                error,
            )

    async def _until_acknowledged(self) -> None:
        try:
            await self._session.settle(self._desired)
        except Unavailable as error:
            log.warning("%s: the registry will be told later: %s", self._desired.instance.id, error)


class PendingRegistration:
    """The result of ``Registry.register``. Await it, or use it in ``async with``."""

    def __init__(self, request: "RegistrationRequest") -> None:
        self._request = request
        self._registration: Registration | None = None

    def __await__(self) -> Generator[object, None, Registration]:
        return self._request.start().__await__()

    async def __aenter__(self) -> Registration:
        self._registration = await self._request.start()
        return self._registration

    async def __aexit__(self, *_: object) -> None:
        assert self._registration is not None
        await self._registration.leave()


def request_of(pending: PendingRegistration) -> "RegistrationRequest":
    """Return the request behind a pending registration, for use within the package."""
    return pending._request  # pyright: ignore[reportPrivateUsage]


class RegistrationRequest:
    """The validated arguments of ``Registry.register``, and the steps that register them."""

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
        """Without ``host`` and ``id``, those of ``instance`` are placeholders.

        Raises ``Invalid`` for what is out of bounds.
        """
        self._ttl_ms, self._grace_ms = round(ttl * 1000), round(grace * 1000)
        validate_ttl(self._ttl_ms)
        if wait is not None and wait < 0:
            raise Invalid(f"wait: {wait:g} s is negative: 0 is not at all", field="wait")
        if self._grace_ms < 0:
            raise Invalid(f"grace: {grace:g} s is negative: 0 is none at all", field="grace")
        if host in EVERYWHERE:
            raise Invalid(
                f"host: {host} is where a server listens, not where it is reached: give an address "
                "that consumers can connect to, or leave it out",
                field="host",
            )
        instance = validate_instance(instance)
        self._client_loop = session.client_loop
        self._checks = None if checks is None else tuple(checks)
        """None if the caller did not mention any."""
        # For what it raises: a wrong check is refused at once.
        checks_for(instance, self._checks)
        self._health: Health = health
        # A program that registers a permanent instance often ends at once: it has no "later".
        self._wait_s = 0.0 if wait is None and not self._ttl_ms else wait
        """How long to wait for a registry that is away; None to continue without it."""
        self._session = session
        self._instance = instance
        self._host = host
        self._id = id
        self._desired: DesiredInstance | None = None
        """Set once the session knows of it."""

    def go_on_from(self, instance_id: str, incarnation: int) -> None:
        """Keep the instance of another worker of this server, so that consumers see no change."""
        self._id = instance_id
        self._instance = msgspec.structs.replace(
            self._instance, id=instance_id, incarnation=incarnation
        )

    async def start(self) -> Registration:
        """Register, and return once it is done, or left for later."""
        try:
            return await self._start()
        except BaseException:
            self.give_up()
            raise

    def give_up(self) -> None:
        """Leave nothing registered: the caller was interrupted before it got a registration."""

        def leave() -> None:
            if self._desired is not None:
                self._session.leave(self._desired)

        with suppress(Unavailable):  # it is closed, and the registration with it
            self._client_loop.soon(leave)

    @on_client_loop
    async def _start(self) -> Registration:
        session = self._session
        is_reached = await self._is_reached()
        desired = self._desired = session.begin(
            self._completed(),
            ttl_ms=self._ttl_ms,
            grace_ms=self._grace_ms,
            health=self._health,
            checks=self._checks,
        )
        try:
            if is_reached:
                await session.settle(desired)
        except Unavailable as error:
            if self._wait_s is not None:
                raise
            log.warning("%s is not registered yet, and will be: %s", desired.instance.id, error)
        session.verify(desired)
        return Registration(session, desired)

    async def _is_reached(self) -> bool:
        """Wait for a registry; without one, return False, or raise if the caller wants to know."""
        channel, wait_s = self._session.channel, self._wait_s
        try:
            async with asyncio.timeout(wait_s or self._session.timeout_s):
                await channel.connected(insist=bool(wait_s))
        except (TimeoutError, Unavailable):
            error = channel.unavailable()
            if wait_s is not None:
                raise error from None
            log.warning("going on without the registry, to register when it answers: %s", error)
            return False
        return True

    def _completed(self) -> Instance:
        """Fill in what was left out; a host that is not known yet is found with the connection."""
        instance = self._instance
        connection = self._session.channel.connection
        if self._host is None and connection is not None:
            instance = msgspec.structs.replace(instance, host=connection.local_host)
        if self._id is None:
            instance = msgspec.structs.replace(instance, id=made_up_id(instance))
        return validate_instance(instance)


def made_up_id(instance: Instance) -> str:
    """Make an id that is readable and unique."""
    host = socket.gethostname() if instance.host == HOST_TO_FIND else instance.host
    name = f"{instance.service}-{host}-{instance.port}"
    return f"{_NOT_OF_AN_ID.sub('-', name)[: ID_CHARS_MAX - 9]}-{secrets.token_hex(4)}"
