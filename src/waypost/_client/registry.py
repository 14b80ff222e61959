"""Asyncio client for registering, resolving and watching services.

A ``Registry`` uses one session and one connection for all operations. Its methods can be awaited
from any event loop, but always run on the client's own loop (see ``client_thread``).
"""

import asyncio
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, get_args
from weakref import WeakValueDictionary

import msgspec

from waypost._base.os.client_thread import client_loop_of, on_client_loop
from waypost._base.os.crashes import crash_of
from waypost._base.os.safe_logging import SafeLogger
from waypost._base.protocol.calls.call_settings import PolicyName
from waypost._base.protocol.native import provider_wire, wire
from waypost._base.protocol.native.commands import (
    Deregister,
    OperatorValues,
    Override,
    OverrideField,
    SetRouting,
)
from waypost._base.protocol.native.keys import Key
from waypost._base.protocol.native.locks import LOCK_TTL_S
from waypost._base.protocol.native.wire import ServiceSummary
from waypost._base.protocol.overrides import OverrideList
from waypost._base.protocol.routing.rollout_plan import (
    RolloutFailureAction,
    RolloutPlan,
    validate_plan,
)
from waypost._base.protocol.routing.rollouts import (
    RolloutList,
    RolloutRequest,
    RolloutStatus,
    omitted_fields,
)
from waypost._base.protocol.routing.rules import RoutingRule, SplitList, validate_rule
from waypost._client.balance.load_weights import REPORT_S
from waypost._client.balance.policy import PolicyFunction
from waypost._client.consumer.service import LiveService
from waypost._client.consumer.service_handle import Service
from waypost._client.consumer.watch import Watch
from waypost._client.core import ClientCore
from waypost._client.keys.lock import Lock, hold
from waypost._client.keys.lock_attempt import LockAttempt
from waypost._client.keys.settings import Settings
from waypost._client.keys.store import encode_value
from waypost._client.keys.watch import KeyWatch
from waypost._client.lookup import NO_STALE_LIMIT, Lookup, ResolveResult
from waypost._client.provider.check import Check
from waypost._client.provider.desired_state import HOST_TO_FIND
from waypost._client.provider.registration import (
    PendingRegistration,
    Registration,
    RegistrationRequest,
)
from waypost._client.rollouts import follow
from waypost._client.settings.arguments import (
    CONSISTENCIES,
    query_of,
    validate_choice,
    validate_duration_ms,
    validate_meta,
    validate_own_meta,
    validate_ports,
    validate_tags,
    validate_types,
)
from waypost._client.settings.variables import VERSION_VARIABLE
from waypost.errors import Invalid, WaypostError
from waypost.model import (
    GRACE_MS_DEFAULT,
    TTL_MS_DEFAULT,
    Health,
    HealthFilter,
    Instance,
    LoadReport,
    Revision,
    ServiceName,
    Source,
    validate_instance_id,
    validate_service,
)

log = SafeLogger("waypost.client")

# How often a provider looks for load to report after about ten seconds without any.
IDLE_REPORT_S: Final = 1.0

TTL_DEFAULT_S: Final = TTL_MS_DEFAULT / 1000
GRACE_DEFAULT_S: Final = GRACE_MS_DEFAULT / 1000


class ServiceList(msgspec.Struct, frozen=True, gc=False):
    """The result of ``Registry.services``.

    Attributes:
        services: A summary of each service, with its instance counts.
        revision: The registry revision that the data reflects.
        age: The maximum staleness of the data, in seconds.
        source: The role of the node that responded, "leader" or "follower".
    """

    services: tuple[ServiceSummary, ...]
    revision: Revision
    age: float
    source: Source


class Registry:
    """An asyncio client for registering, resolving and watching services.

    Create it with ``async with waypost.connect() as registry``. The client connects in the
    background. After a reconnect, it restores its registrations and watches automatically.

    A service name without a namespace refers to the client's default namespace (see
    ``waypost.connect``). Results have full names, and the lists of all services include every
    namespace that the token may resolve.
    """

    def __init__(self, core: ClientCore) -> None:
        self._core = core
        self._client_loop = client_loop_of(core)
        self._channel = core.channel
        self._namespace = core.namespace
        self._requests = core.requests
        self._session = core.session
        # The handle for each `LiveService`, for as long as the application refers to it.
        self._services: WeakValueDictionary[LiveService, Service] = WeakValueDictionary()

    # Registering instances

    def register(
        self,
        service: ServiceName,
        *,
        port: int,
        host: str | None = None,
        id: str | None = None,
        weight: float | None = None,
        zone: str = "",
        version: str = "",
        tags: Sequence[str] = (),
        meta: Mapping[str, str] | None = None,
        ports: Mapping[str, int] | None = None,
        ttl: float = TTL_DEFAULT_S,
        grace: float = GRACE_DEFAULT_S,
        health: Health = "passing",
        checks: Sequence[Check] | None = None,
        wait: float | None = None,
    ) -> PendingRegistration:
        """Register an instance of a service, and keep it registered.

        Use ``async with registry.register(...)`` to deregister at the end of the block. With
        ``await registry.register(...)``, the instance stays registered until it is deregistered or
        the client is closed.

        Args:
            service: The service name, such as "orders" or "team-a/orders".
            port: The port that consumers connect to.
            host: The host name or IP address that consumers connect to. Defaults to the local
                address of the connection to the registry. On the machine of a node that serves
                other machines, the default is that node's advertised host.
            id: The instance id. Passing an existing id supersedes the previous registration. The
                default is derived from the machine's name and the address, once that is known.
            weight: The share of traffic relative to other instances, from 0 to 65535. The "random"
                and "round_robin" policies ignore it, except that 0 always drains the instance. None
                counts as 1.
            zone: The availability zone of the instance.
            version: The version that the instance runs. Defaults to ``$WAYPOST_VERSION``.
            tags: Labels that consumers can filter by.
            meta: Up to 64 key-value pairs that consumers can read and filter by.
            ports: Additional ports by name, such as ``{"metrics": 9100}``.
            ttl: How long the instance stays registered without contact from this client, in seconds
                (0.5 s to 24 h). Pass 0 for a permanent instance, which stays until it is
                deregistered.
            grace: How long the instance stays registered after the connection breaks, in seconds.
                All instances of a client share the shortest ``ttl`` and ``grace``.
            health: The initial health state.
            checks: Health checks for the registry to run. The instance gets no calls until all of
                them pass. They replace any existing checks of the instance, and None leaves those
                checks unchanged.
            wait: How long to wait for an unreachable registry before raising, in seconds. If None,
                a warning is logged instead, and the registration stays "pending" until the registry
                is back. Permanent instances are never left pending.

        Returns:
            An awaitable and asynchronous context manager that yields the ``Registration``.
            Arguments are validated immediately, and other errors are raised when it is awaited.

        Raises:
            Invalid: An argument is invalid, or this client has already registered the id.
            Rejected: The registry rejected the instance.
            Denied: The token may not register this service, and ``wait`` is set or ``ttl`` is 0.
                Otherwise, the registration stays "pending" until the grant is added.
            Unavailable: The client is closed, or the registration was not acknowledged in time and
                ``wait`` is set or ``ttl`` is 0. The instance is not registered later.
        """
        validate_types(port=port, host=host, id=id, weight=weight, zone=zone, version=version)
        instance = Instance(
            service=service,
            id=id or "to-be-made-up",  # ``RegistrationRequest`` replaces the placeholder.
            host=host or HOST_TO_FIND,
            port=port,
            weight=None if weight is None else float(weight),
            zone=zone,
            version=version or os.environ.get(VERSION_VARIABLE, ""),
            tags=validate_tags(tags),
            meta=validate_own_meta(meta),
            ports=validate_ports(ports),
        )

        request = RegistrationRequest(
            self._session,
            instance,
            host=host,
            id=id,
            ttl=ttl,
            grace=grace,
            health=health,
            checks=checks,
            wait=wait,
        )
        return PendingRegistration(request)

    @on_client_loop
    async def deregister(self, service: ServiceName, id: str) -> None:
        """Remove an instance, even if another client registered it.

        Args:
            service: The service name.
            id: The instance id.

        Raises:
            Invalid: The service name or the id is malformed.
            UnknownService: The service has no instances.
            UnknownInstance: The service has no instance with this id.
            Denied: The token may not deregister this instance.
            Unavailable: The registry did not respond in time. After ``TimedOut``, the instance may
                still be removed.
        """
        validate_instance_id(id)
        desired = self._session.desired_state.find(self._namespace.full_name(service), id)
        if desired is not None:
            await Registration(self._session, desired).deregister()
            await self._session.wait_for_views(desired.instance.service)
        else:
            await self._core.write(Deregister(service, id))

    @on_client_loop
    async def drain(
        self, service: ServiceName, id: str, deadline: float = 10.0, *, why: str = ""
    ) -> provider_wire.Drained:
        """Stop new calls to an instance, and wait until all watching consumers have confirmed.

        Consumers that poll or cache, such as DNS and Spring clients, are not counted. The instance
        stays drained when it restarts, until ``undrain`` or until it has been unregistered for 24
        hours. A provider that is about to stop calls ``Registration.drain`` instead.

        Args:
            service: The service name.
            id: The instance id.
            deadline: The maximum time to wait for confirmations, in seconds.
            why: The reason to show to other operators, with at most 480 characters.

        Returns:
            The result, whose ``unseen`` field counts the consumers that had not confirmed by the
            deadline. Its ``unreached`` field names the nodes whose consumers could not be asked.

        Raises:
            Invalid: An argument is invalid.
            UnknownService: The service has no instances.
            UnknownInstance: The service has no instance with this id.
            Denied: The token may not drain this instance.
            Unavailable: The registry did not respond in time.
        """
        validate_instance_id(id)
        validate_types(why=why)
        return await self._session.drain(await self._core.full_name(service), id, deadline, why=why)

    @on_client_loop
    async def undrain(self, service: ServiceName, id: str) -> None:
        """End an operator's drain. The instance does not have to be registered.

        A provider's own drain stays in effect, because the provider may be stopping.

        Args:
            service: The service name.
            id: The instance id.

        Raises:
            Invalid: The service name or the id is malformed.
            UnknownService: The service has no instances, and there is no such drain.
            UnknownInstance: Neither an instance nor a drain has this id.
            Denied: The token may not change this instance.
            Unavailable: The registry did not respond in time.
        """
        await self.remove_override(service, id, "enabled")

    @on_client_loop
    async def override(
        self,
        service: ServiceName,
        id: str,
        *,
        weight: float | None = None,
        meta: Mapping[str, str] | None = None,
    ) -> None:
        """Replace a provider's values with values that outlive a restart of the provider.

        Arguments that are None leave an earlier override of their field in effect.

        Args:
            service: The service name.
            id: The instance id.
            weight: The weight, from 0 to 65535.
            meta: The pairs to add to the provider's metadata.

        Raises:
            Invalid: An argument is invalid.
            UnknownService: The service has no instances.
            UnknownInstance: The service has no instance with this id.
            Denied: The token may not change this instance.
            Unavailable: The registry did not respond in time.
        """
        validate_types(weight=weight)
        validate_instance_id(id)
        values = OperatorValues(None if weight is None else float(weight), meta=validate_meta(meta))
        await self._core.write(Override(service, id, values))

    @on_client_loop
    async def remove_override(self, service: ServiceName, id: str, *fields: OverrideField) -> None:
        """Restore a provider's values. The instance does not have to be registered.

        Args:
            service: The service name.
            id: The instance id.
            *fields: The values to restore: "weight", "enabled" or "meta". Defaults to all.

        Raises:
            Invalid: An argument is invalid.
            UnknownService: The service has no instances, and there is no such override.
            UnknownInstance: Neither an instance nor an override has this id.
            Denied: The token may not change this instance.
            Unavailable: The registry did not respond in time.
        """
        validate_instance_id(id)
        for field in fields:
            validate_choice("fields", field, get_args(OverrideField))
        reset = fields or get_args(OverrideField)
        await self._core.write(Override(service, id, OperatorValues(), reset))

    @on_client_loop
    async def overrides(self, service: ServiceName = "") -> OverrideList:
        """List the overrides, including those whose instance is not registered at the moment.

        Args:
            service: The service name. Defaults to all services that the token may resolve.

        Returns:
            The overrides, sorted by service and instance id.

        Raises:
            Invalid: The service name is malformed.
            Denied: The token may not resolve this service.
            Unavailable: The registry did not respond in time.
        """
        request = wire.Inspect("overrides", service)
        return msgspec.json.decode(await self._core.inspect(request), type=OverrideList)

    @on_client_loop
    async def split(self, service: ServiceName, shares: Mapping[str, float]) -> None:
        """Divide a service's calls between its versions, replacing any earlier split.

        The service does not need to have instances, and the split outlives them.

        Args:
            service: The service name.
            shares: The percentage for each version, such as ``{"2.14": 95, "2.15": 5}``. The values
                must add up to 100. The share of a version without healthy instances goes to the
                other versions.

        Raises:
            Invalid: An argument is invalid.
            Denied: The token may not operate this service.
            Rejected: A rollout is in progress.
            Unavailable: The registry did not respond in time.
        """
        validate_types(shares=shares)
        rule = validate_rule(RoutingRule(dict(shares)))
        await self._core.write(SetRouting(service, rule))

    @on_client_loop
    async def remove_split(self, service: ServiceName) -> None:
        """Remove a service's split, if it has one.

        Args:
            service: The service name.

        Raises:
            Invalid: The service name is malformed.
            Denied: The token may not operate this service.
            Rejected: A rollout is in progress.
            Unavailable: The registry did not respond in time.
        """
        await self._core.write(SetRouting(service, None))

    @on_client_loop
    async def splits(self, service: ServiceName = "") -> SplitList:
        """List the splits, including those of services without instances.

        Args:
            service: The service name. Defaults to all services that the token may resolve.

        Returns:
            The splits, sorted by service.

        Raises:
            Invalid: The service name is malformed.
            Denied: The token may not resolve this service.
            Unavailable: The registry did not respond in time.
        """
        request = wire.Inspect("splits", service, min_revision=self._channel.seen)
        return msgspec.json.decode(await self._core.inspect(request), type=SplitList)

    async def start_rollout(
        self,
        service: ServiceName,
        version: str,
        *,
        steps: Sequence[float] | None = None,
        hold: float | None = None,
        max_error_increase: float | None = None,
        max_slowdown: float | None = None,
        warm_up: float | None = None,
        stall_timeout: float | None = None,
        deadline: float | None = None,
        require_evidence: bool | None = None,
        on_failure: RolloutFailureAction | None = None,
        witnesses: Sequence[str] | None = None,
        check_url: str | None = None,
        notify_url: str | None = None,
    ) -> RolloutStatus:
        """Make a version a canary, before or after it starts. This removes any split.

        The registry runs the rollout, so it outlives this client. Repeating the call during the
        rollout has no effect. Durations are in seconds. An argument that is None has the value of
        the service's declared plan, or else the default of ``waypost rollout``.

        Args:
            service: The service name.
            version: The new version.
            steps: The increasing limits for the canary's share of the calls, in percent.
            hold: The shortest time of each step.
            max_error_increase: The percentage points by which the error rate may exceed 1.25 times
                the old version's.
            max_slowdown: The factor by which the latency may exceed the old version's.
            warm_up: How long the latency of each new instance is ignored.
            stall_timeout: How long a canary that has registered may lack a healthy instance.
            deadline: How long a canary may run to get enough calls, if its holds end sooner.
            require_evidence: Whether a canary without enough calls fails.
            on_failure: Whether a failure returns the calls to the old version, or only pauses.
            witnesses: The only consumers whose reports count: identities, or "@RULE" for a trust
                rule.
            check_url: A webhook that must respond with a 2xx status before each further step.
            notify_url: A webhook that receives each change of the step or the state.

        Returns:
            The first status. Its ``warning`` says if the version may not be measured.

        Raises:
            Invalid: An argument is invalid.
            Denied: The token may not operate this service.
            Unavailable: The registry did not respond in time.
        """
        validate_types(version=version)
        values: dict[str, Any] = {
            "steps": steps,
            "require_evidence": require_evidence,
            "max_error_increase": max_error_increase,
            "max_slowdown": max_slowdown,
            "on_failure": on_failure,
            "witnesses": witnesses,
            "check_url": check_url,
            "notify_url": notify_url,
        }
        plan_fields = {name: value for name, value in values.items() if value is not None}

        durations = {
            "hold": hold,
            "warm_up": warm_up,
            "stall_timeout": stall_timeout,
            "deadline": deadline,
        }
        for name, seconds in durations.items():
            if seconds is not None:
                plan_fields[f"{name}_ms"] = validate_duration_ms(name, seconds)

        omitted = omitted_fields(plan_fields)
        try:
            plan = RolloutPlan(**plan_fields)
            validate_plan(plan)
            return await self._core.rollout(
                RolloutRequest(service, "start", version, plan, omitted)
            )
        except Invalid as error:
            # Name the argument, such as "hold", instead of the plan's field "hold_ms".
            raise Invalid(error.message, field=error.field.removesuffix("_ms")) from None

    async def wait_for_rollout(self, rollout: RolloutStatus | ServiceName) -> RolloutStatus:
        """Wait until a rollout has ended.

        With ``on_failure="pause"``, a pause also ends the wait, because only an operator can end
        such a rollout. The wait continues through an outage of the registry of up to five minutes.

        Args:
            rollout: The result of ``start_rollout``, or a service name for its latest rollout.

        Returns:
            The last status. A rollback is not an exception, so check that ``state`` is "completed".

        Raises:
            Invalid: The service name is malformed.
            Denied: The token may not resolve this service.
            UnknownRollout: The service has no rollout, or another rollout has replaced this one.
            Unavailable: The registry did not respond in time.
        """
        first = rollout if isinstance(rollout, RolloutStatus) else await self.rollout(rollout)
        last = first
        async for status in follow(first, self.rollout, log.warning):
            last = status
        return last

    async def rollout(self, service: ServiceName) -> RolloutStatus:
        """Get the status of a service's latest rollout.

        Args:
            service: The service name.

        Returns:
            The status, which reflects every write that was acknowledged before this call.

        Raises:
            Invalid: The service name is malformed.
            Denied: The token may not resolve this service.
            UnknownRollout: The service has no rollout.
            Unavailable: The registry did not respond in time.
        """
        return await self._core.rollout(RolloutRequest(service, "status"))

    async def rollouts(self) -> RolloutList:
        """List the latest rollout of each service that the token may resolve.

        Returns:
            The rollouts, beginning with the active ones.

        Raises:
            Unavailable: The registry did not respond in time.
        """
        listed = await self._core.inspect(wire.Inspect("rollouts"))
        return msgspec.json.decode(listed, type=RolloutList)

    async def pause_rollout(self, service: ServiceName) -> RolloutStatus:
        """Keep a rollout at its current step. A fault still rejects the version.

        Args:
            service: The service name.

        Returns:
            The status of the rollout afterward.

        Raises:
            Invalid: The service name is malformed.
            Denied: The token may not operate this service.
            UnknownRollout: The service has no rollout.
            Rejected: The rollout has ended.
            Unavailable: The registry did not respond in time.
        """
        return await self._core.rollout(RolloutRequest(service, "pause"))

    async def resume_rollout(self, service: ServiceName) -> RolloutStatus:
        """Continue a paused rollout, with a new hold and new evidence.

        Args:
            service: The service name.

        Returns:
            The status of the rollout afterward.

        Raises:
            Invalid: The service name is malformed.
            Denied: The token may not operate this service.
            UnknownRollout: The service has no rollout.
            Rejected: The rollout has ended.
            Unavailable: The registry did not respond in time.
        """
        return await self._core.rollout(RolloutRequest(service, "resume"))

    async def abort_rollout(self, service: ServiceName) -> RolloutStatus:
        """End a rollout, and reject its version.

        Args:
            service: The service name.

        Returns:
            The status of the rollout afterward.

        Raises:
            Invalid: The service name is malformed.
            Denied: The token may not operate this service.
            UnknownRollout: The service has no rollout.
            Rejected: The rollout has completed.
            Unavailable: The registry did not respond in time.
        """
        return await self._core.rollout(RolloutRequest(service, "abort"))

    async def promote_rollout(self, service: ServiceName, version: str = "") -> RolloutStatus:
        """Accept a version at once, even if it was rejected or has not started.

        Args:
            service: The service name.
            version: The version to accept. Defaults to that of the latest rollout.

        Returns:
            The status of the rollout afterward.

        Raises:
            Invalid: The service name or the version is malformed.
            Denied: The token may not operate this service.
            UnknownRollout: No version was given, and the service has no rollout.
            Rejected: Another version is being rolled out, or no version was given and the
                latest one was rejected.
            Unavailable: The registry did not respond in time.
        """
        validate_types(version=version)
        return await self._core.rollout(RolloutRequest(service, "promote", version))

    async def report_load(self, measure: Callable[[], LoadReport | None]) -> None:
        """Report an instance's load periodically, until canceled or until the client is closed.

        The registry turns the reports into weights for the "least_response_time" policy. The server
        integrations call this method automatically.

        Args:
            measure: A function that returns the load since its previous call, or None if there is
                nothing to report. It runs in the calling task, up to 20 times per second, and must
                not block.
        """
        # Scheduling an empty callback raises an error if a forked child has inherited the client.
        self._client_loop.soon(lambda: None)
        pause_s = REPORT_S
        while not self._core.is_closing:
            load = measure()
            connection = self._channel.connection
            if load is not None and connection is not None:
                try:
                    request = connection.request(wire.LOAD, wire.encode(load))
                    pause_s = wire.decode_number(await self._client_loop.run(request)) / 1000
                except WaypostError as error:
                    log.debug("Could not report the load of %s. %s", load.id, error)
                    pause_s = IDLE_REPORT_S
            elif pause_s < IDLE_REPORT_S:
                # Slow down gradually, so that a short lull does not delay the next report.
                pause_s = min(pause_s * 1.1, IDLE_REPORT_S)
            await asyncio.sleep(pause_s)

    # Discovering services

    @on_client_loop
    async def resolve(
        self,
        service: ServiceName,
        *,
        health: HealthFilter = "resolvable",
        tags: Sequence[str] = (),
        zone: str = "",
        version: str = "",
        meta: Mapping[str, str] | None = None,
        consistency: wire.Consistency = "default",
        max_stale: float | None = None,
    ) -> ResolveResult:
        """Look up the instances of a service.

        A result from the registry is never older than one this client has already seen.

        The last cached result is returned instead if the registry is unreachable or silent for 2
        seconds, or if a node without a quorum has older data than the cache. Setting
        ``consistency`` or ``max_stale`` turns this fallback off.

        Args:
            service: The service name, such as "orders" or "team-a/orders".
            health: The health state to match. The default, "resolvable", returns the healthy
                instances, or the suspect ones if none is healthy. "any" returns all. Under a split,
                "resolvable" chooses the instances of each version separately. Versions without a
                share are returned only if no version with a share has a resolvable instance.
            tags: Only return instances that have all of these tags.
            zone: Only return instances in this zone.
            version: Only return instances with this version.
            meta: Only return instances whose metadata contains all of these pairs.
            consistency: Pass "linearizable" to see every write acknowledged before this call.
            max_stale: The maximum age of the result, in seconds.

        Returns:
            The matching instances, with the revision, age and source of the data.

        Raises:
            Invalid: An argument is invalid.
            Denied: The token may not resolve this service.
            TooStale: The available data is older than ``max_stale``.
            Unauthenticated: The registry refuses the token, and has never admitted this client.
            Unavailable: The registry is unreachable and no cached result can be used.
        """
        validate_service(service)
        query = query_of(health, tags, zone, version, meta)
        validate_choice("consistency", consistency, CONSISTENCIES)

        stale_ms = NO_STALE_LIMIT
        if max_stale is not None:
            validate_types(max_stale=max_stale)
            stale_ms = round(max_stale * 1000)
        return await Lookup(self._core, service, query, consistency, stale_ms).run()

    @on_client_loop
    async def services(self, site: str = "") -> ServiceList:
        """List all services that have at least one instance.

        Args:
            site: The name of a linked site whose services to list. Defaults to the local site.

        Returns:
            A summary of each service, with the revision, age and source of the data.

        Raises:
            Invalid: The site is unknown.
            Unavailable: The registry did not respond in time.
        """
        if site:
            body = await self._requests.send(
                wire.INSPECT, lambda: wire.Inspect("services", site=site)
            )
            listed = msgspec.json.decode(wire.decode_bytes(body), type=wire.Services)
        else:
            body = await self._requests.send(wire.LIST, lambda: self._channel.seen)
            listed = wire.decode_services(body)
            self._channel.saw(listed.revision)

        return ServiceList(
            tuple(listed.services), listed.revision, listed.age_ms / 1000, listed.source
        )

    @on_client_loop
    async def checks(self, service: ServiceName) -> provider_wire.Checked:
        """Return the latest health check results of a service's instances and their nodes.

        Args:
            service: The service name.

        Returns:
            Up to 1,000 results, worst status first, and the total number of checks.

        Raises:
            Invalid: The service name is malformed.
            Denied: The token may not read this service.
            Unavailable: The registry did not respond in time.
        """
        service = await self._core.full_name(service)
        return provider_wire.decode_checked(await self._requests.send(wire.CHECKS, lambda: service))

    def service(
        self,
        name: ServiceName,
        policy: PolicyName | PolicyFunction | None = None,
        *,
        tags: Sequence[str] = (),
        zone: str = "",
        version: str = "",
        meta: Mapping[str, str] | None = None,
        near: str | None = None,
        panic: bool = False,
    ) -> Service:
        """Return a live view of a service, from which instances can be picked.

        The view is updated in the background, so a pick sends no request. Calls with the same
        arguments share one view. The client stops watching the service five minutes after the
        last reference to the view is gone.

        Args:
            name: The service name, such as "orders" or "team-a/orders".
            policy: The load-balancing policy: "least_response_time", "affinity", "random",
                "round_robin", "weighted" or a ``waypost.balance.PolicyFunction``. Defaults to the
                service's setting, or else to "least_response_time".
            tags: Only include instances that have all of these tags.
            zone: Only include instances in this zone.
            version: Only include instances with this version.
            meta: Only include instances whose metadata contains all of these pairs.
            near: The zone to prefer. Other zones receive calls only if this zone has too few usable
                instances. Defaults to ``$WAYPOST_ZONE``.
            panic: If True, also pick critical instances when more than half of the instances are
                critical.

        Returns:
            The view. It is empty until the instances have been loaded, which ``Service.ready`` and
            ``Service.call`` wait for.

        Raises:
            Invalid: An argument is invalid.
            Unavailable: The client is closed.
        """
        live = self._core.service(
            name, policy, tags=tags, zone=zone, version=version, meta=meta, near=near, panic=panic
        )
        return self._services.get(live) or self._services.setdefault(live, Service(live))

    def watch(self, name: ServiceName | None = None) -> Watch:
        """Watch a service for changes.

        The watch first yields an "up" change for each existing instance, and then every later
        change of an instance or its role, once and in order.

        Args:
            name: The service name, or None to watch all services.

        Returns:
            An asynchronous iterator of changes. Close it when done, or use it in ``async with``.

        Raises:
            Invalid: The service name is malformed.
            Unavailable: The client is closed.
        """
        return Watch(self._core.watch(name))

    @on_client_loop
    async def status(self) -> wire.NodeStatus:
        """Return the status of the node that this client is connected to.

        Returns:
            The node's role, revision, cluster members and usage counts.

        Raises:
            Unavailable: The registry did not respond in time.
        """
        return wire.decode_status(await self._requests.send(wire.STATUS))

    # Keys and locks

    @on_client_loop
    async def key(self, name: str) -> Key | None:
        """Read a key. The result reflects every write that was acknowledged before this call.

        Args:
            name: The name of the key, such as "shop/limit".

        Returns:
            The key, or None if it does not exist or is only a lock.

        Raises:
            Invalid: The name is malformed.
            Denied: The token may not read this key.
            Rejected: The cluster version is below 4.
            Unavailable: The registry did not respond in time.
        """
        keys = await self._core.keys.read(name, is_prefix=False)
        return keys[0] if keys else None

    @on_client_loop
    async def keys(self, prefix: str = "") -> tuple[Key, ...]:
        """Read all keys under a prefix, as they were at one moment during this call.

        Args:
            prefix: The start of the names, such as "shop/". Defaults to all keys.

        Returns:
            The keys in the order of their names, without those that are only locks.

        Raises:
            Invalid: The prefix is malformed.
            Denied: The token may not read the whole prefix.
            Rejected: The prefix has more than 100,000 keys or 16 MiB, or the cluster version is
                below 4.
            Unavailable: The registry did not respond in time.
        """
        return await self._core.keys.read(prefix, is_prefix=True)

    @on_client_loop
    async def put_key(
        self, name: str, value: str | bytes, *, revision: Revision | None = None
    ) -> None:
        """Set the value of a key. The write is applied at most once, even if a node fails.

        Args:
            name: The name of the key, such as "shop/limit".
            value: The value, with at most 512 KiB. A string is stored as UTF-8.
            revision: The ``Key.revision`` that the key must still have, or 0 if the key must not
                exist. By default, any value is replaced.

        Raises:
            Invalid: An argument is invalid.
            KeyChanged: The key does not have this revision.
            Denied: The token may not write this key.
            Rejected: The store is full, or the cluster version is below 4.
            Unavailable: The registry did not respond in time. After ``TimedOut``, the key may
                still be written.
        """
        await self._core.keys.write(name, encode_value(value), revision)

    @on_client_loop
    async def delete_key(self, name: str, *, revision: Revision | None = None) -> None:
        """Delete a key, if it exists. A lock of the same name stays held.

        Args:
            name: The name of the key, such as "shop/limit".
            revision: The ``Key.revision`` that the key must still have.

        Raises:
            Invalid: An argument is invalid.
            KeyChanged: The key does not have this revision.
            Denied: The token may not write this key.
            Rejected: The cluster version is below 4.
            Unavailable: The registry did not respond in time. After ``TimedOut``, the key may
                still be deleted.
        """
        await self._core.keys.write(name, None, revision)

    def watch_keys(self, prefix: str) -> KeyWatch:
        """Watch the keys under a prefix.

        The watch first yields ``(name, key)`` for each existing key, and then for each changed
        value, with None for a deleted key. It may skip values that were soon replaced.

        Args:
            prefix: The start of the names, such as "shop/". It may cover up to 10,000 keys and
                4 MiB, and the token must be able to read all of it.

        Returns:
            An asynchronous iterator of changes. Close it when done, or use it in ``async with``.

        Raises:
            Invalid: The prefix is malformed.
            Unavailable: The client is closed.
        """
        return KeyWatch(self._core.keys.watch(prefix))

    def settings(self, prefix: str) -> Settings:
        """Return a live, read-only mapping of the keys under a prefix to their text.

        The mapping is updated in the background, and shows this client's writes as soon as they
        return. It keeps its values during an outage, and caches them on disk for the next start.
        Calls with the same prefix share one watch.

        Args:
            prefix: The start of the names, such as "shop/", which the mapping's names omit. It may
                cover up to 10,000 keys and 4 MiB, and the token must be able to read all of it.

        Returns:
            The mapping. Await ``Settings.ready`` before reading it.

        Raises:
            Invalid: The prefix is malformed.
            Unavailable: The client is closed.
        """
        return Settings(self._core.keys.settings(prefix))

    def lock(
        self, name: str, *, ttl: float = LOCK_TTL_S, wait: float | None = None
    ) -> AbstractAsyncContextManager[Lock]:
        """Hold a lock during an ``async with`` block, so that no other program holds it then.

        Waiters get the lock in the order in which they asked. The client renews it in the
        background. If the registry has not confirmed it for two thirds of ``ttl``, it is lost.
        The block is then canceled, and raises ``LockLost``.

        Args:
            name: The name of the lock, which is also a key, such as "shop/report". The lock does
                not change that key's value. The lock is not reentrant.
            ttl: The time after which the lock of a dead holder is free, in seconds (5 to 60).
            wait: How long to wait for the lock, in seconds. 0 tries once. None waits without a
                limit, also for an unreachable registry.

        Returns:
            A context manager that yields the ``Lock``, and releases it at the end of the block.

        Raises:
            Invalid: An argument is invalid.
            LockBusy: The lock did not become free within ``wait``, or an enclosing block holds it.
            LockLost: The lock was lost during the block.
            Denied: The token may not write this key.
            Rejected: The cluster version is below 4.
            Unavailable: The registry did not respond within ``wait``, or refuses the token.
        """
        return hold(LockAttempt(self._core.locks, name, ttl, wait))

    # Lifecycle

    async def close(self, *, drain: float | None = None) -> None:
        """Deregister this client's instances, except permanent ones, and disconnect.

        Closing twice has no effect.

        Args:
            drain: If set, drain the instances first, and wait up to this many seconds for consumers
                to confirm. The last usable instance of a service does not wait.
        """
        await self._core.close(drain)

    async def __aenter__(self) -> Registry:
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        self._core.note_crash(crash_of(error))
        await self.close()


def core_of(registry: Registry) -> ClientCore:
    """Return the ``ClientCore`` of a client. For internal use only."""
    return registry._core  # pyright: ignore[reportPrivateUsage]
