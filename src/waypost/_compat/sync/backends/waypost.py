"""Sync instances to and from Waypost, using the native protocol.

The backend watches all services that its token may resolve, and writes in batches. The watch only
returns the registry's own instances, not those of other sites.

Copies have no lease, so they remain registered if the sync stops. They also have no health checks,
so the registry never connects to them.

Other registries know neither suspect instances nor routing rules. Either can make an instance a
spare, which receives no traffic while other instances can serve. The entries mark the spares, so
that the sync writes them to other registries as critical.
"""

import asyncio
import os
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from waypost._base.connection_files import ADDRESS_VARIABLE
from waypost._base.protocol.access.addresses import ADDRESS_DEFAULT, parse_addresses
from waypost._base.protocol.access.connection_string import (
    ConnectionString,
    parse_connection_string,
)
from waypost._base.protocol.native import provider_wire, wire
from waypost._base.protocol.native.commands import (
    ClientCommand,
    Deregister,
    Refused,
    Register,
    SetHealth,
)
from waypost._base.protocol.routing.offers import Offers
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._client.link.connection import ClientOrigin, NodeConnection, open_connection
from waypost._compat.nacos.names import config_key
from waypost._compat.sync.backend import TIMEOUT_S, Backend
from waypost._compat.sync.entries import MARK, BackendEntry, SyncStep
from waypost._compat.sync.location import Location
from waypost._server.registry.freshness import CUT_OFF_MS
from waypost.errors import Denied, Invalid, Rejected, Unavailable, UnknownInstance, UnknownService
from waypost.model import Change, InstanceId, Query, Record, ServiceName, validate_instance
from waypost.model._limits import COMMANDS_PER_WRITE_MAX, REQUEST_BYTES_MAX

# The rules that the node has sent along with a snapshot or changes. None removes a rule.
SentRules = Mapping[ServiceName, RoutingRule | None]

# The connection timeout. A short timeout lets the sync quickly try the next node.
CONNECT_S: Final = 3.0

# How often the sync sends a linearizable read to check that the node still has a quorum. These
# reads are cheap, so a short interval is acceptable.
CONFIRM_S: Final = 2.0

# The part of the request size limit that is left free for the frame around a write.
_FRAME_MARGIN_BYTES: Final = 64

# The service that is resolved to check the node's quorum. It does not have to exist.
_PROBED_SERVICE: Final = MARK

# The error codes that do not count as a rejection of a step.
_ALREADY_GONE: Final = (UnknownInstance.code, UnknownService.code)


class ServiceUpdate(NamedTuple):
    """The effect of a batch of changes on one service."""

    service: ServiceName
    changed_ids: list[InstanceId]
    # The new entries of all remaining instances that the changes may have affected.
    entries: list[BackendEntry]


class WatchedRecords:
    def __init__(self) -> None:
        self._records: dict[ServiceName, dict[InstanceId, Record]] = {}
        self._rules: dict[ServiceName, RoutingRule] = {}
        # The services that had a rule or a suspect instance when their entries were last built.
        self._may_have_spares: set[ServiceName] = set()

    def replace_all(self, snapshot: Iterable[Record], rules: SentRules) -> list[BackendEntry]:
        """Start again from a snapshot, and return the entries of all instances."""
        self._records = {}
        self._rules = {}
        self._may_have_spares = set()
        for record in snapshot:
            self._records.setdefault(record.instance.service, {})[record.instance.id] = record

        entries: list[BackendEntry] = []
        for service, records in self._records.items():
            self._set_rule(service, rules.get(service))
            entries += self._affected_entries(service, changed_ids=records.keys())
        return entries

    def apply(self, changes: Iterable[Change], rules: SentRules) -> list[ServiceUpdate]:
        """Apply changes and rules, and return an update for each service that they concern."""
        ids_by_service = self._store_changes(changes)
        for service in rules:
            ids_by_service.setdefault(service, [])  # The rule may be all that has changed.

        updates: list[ServiceUpdate] = []
        for service, changed_ids in ids_by_service.items():
            # The node sends a service's rule with every change. If none came, there is no rule.
            self._set_rule(service, rules.get(service))
            if service not in self._records:
                continue

            entries = self._affected_entries(service, changed_ids)
            updates.append(ServiceUpdate(service, changed_ids, entries))
            if not self._records[service]:
                del self._records[service]
        return updates

    def _store_changes(self, changes: Iterable[Change]) -> dict[ServiceName, list[InstanceId]]:
        """Update the records, and return the ids of the changed instances by service."""
        ids_by_service: dict[ServiceName, list[InstanceId]] = {}
        for change in changes:
            instance = change.record.instance
            ids_by_service.setdefault(instance.service, []).append(instance.id)
            records = self._records.setdefault(instance.service, {})
            if change.kind == "down":
                records.pop(instance.id, None)
            else:
                records[instance.id] = change.record
        return ids_by_service

    def _set_rule(self, service: ServiceName, rule: RoutingRule | None) -> None:
        """Store or remove a service's rule. No rule is kept for a service without instances."""
        if rule is not None and self._records.get(service):
            self._rules[service] = rule
        else:
            self._rules.pop(service, None)

    def _affected_entries(
        self, service: ServiceName, changed_ids: Iterable[InstanceId]
    ) -> list[BackendEntry]:
        """Return the entries of the changed instances, or of all if spares are involved."""
        by_id = self._records[service]
        rule = self._rules.get(service)
        changed = [by_id[instance_id] for instance_id in changed_ids if instance_id in by_id]

        may_have_had_spares = service in self._may_have_spares
        if not may_have_had_spares and not _can_cause_spares(rule, changed):
            return _entries_of(changed, rule)

        # A change to one instance can make another a spare, or end that state.
        all_records = list(by_id.values())
        if _can_cause_spares(rule, all_records):
            self._may_have_spares.add(service)
        else:
            self._may_have_spares.discard(service)
        return _entries_of(all_records, rule)


def _can_cause_spares(rule: RoutingRule | None, records: list[Record]) -> bool:
    return bool(rule) or any(record.suspect for record in records)


def _entries_of(records: list[Record], rule: RoutingRule | None) -> list[BackendEntry]:
    offers = Offers(rule, records)  # This decides which instances receive traffic.
    return [
        BackendEntry(
            record.instance.id,
            replace(record.instance, incarnation=0, node=""),
            record.health,
            is_spare=offers.of(record).role == "spare",
        )
        for record in records
    ]


class WaypostBackend(Backend):
    """Watches a Waypost registry through one of its nodes, and writes copies to it."""

    def __init__(self, location: Location) -> None:
        addresses = tuple(map(str, _connection_string(location).addresses))
        super().__init__(replace(location, addresses=addresses))
        self.is_named = "name" in location.options
        self._given_location = location
        # The node addresses that the last node reported. They are tried after the given ones.
        self._members: tuple[str, ...] = ()
        self._connection: NodeConnection
        self._records = WatchedRecords()
        # The records of a snapshot whose last part has not arrived yet.
        self._snapshot: list[Record] = []
        # The rules that take effect with the next event of the watch. None removes a rule.
        self._next_rules: dict[ServiceName, RoutingRule | None] = {}

    async def follow(self) -> None:
        registry = _connection_string(self._given_location)
        addresses = parse_addresses(",".join((*map(str, registry.addresses), *self._members)))
        address = addresses[self.attempts % len(addresses)]
        connection = await open_connection(address, CONNECT_S, ClientOrigin(registry))
        self._connection = connection
        self._members = connection.welcome.members
        self._snapshot = []
        self._next_rules = {}

        try:
            await self._confirm_freshness()
            if not self.is_named:
                await self._fetch_name(connection)

            await self._watch(connection)
        finally:
            connection.abort("The sync closed the connection.")

    async def _fetch_name(self, connection: NodeConnection) -> None:
        """Name the registry after its cluster id, which all of its nodes share."""
        status = wire.decode_status(await connection.request(wire.STATUS))
        # An in-memory registry gets a new cluster id on each start, so in that case keep the name
        # that was derived from the URL.
        if status.durable:
            self.name = f"waypost-{status.cluster[:12]}"
        self.is_named = True

    async def _watch(self, connection: NodeConnection) -> None:
        """Watch all services, and check the node's quorum regularly, until either fails."""
        connection.on_event = self._on_event
        connection.on_going = lambda: connection.abort(
            "The node asked its clients to reconnect to another node."
        )
        if connection.is_going_away:
            connection.on_going()

        # A watch request produces events but no response, so this future completes only if the
        # watch fails.
        request = wire.encode(wire.Watch("", partial=True, rule=True))
        watch = connection.start_request(wire.WATCH, request)
        try:
            while not watch.done():
                await self._confirm_freshness()
                await asyncio.wait([watch], timeout=CONFIRM_S)
            watch.result()
        finally:
            watch.cancel()

    async def _confirm_freshness(self) -> None:
        """Raise an error if the connected node has no quorum.

        Its data may then be stale, and syncing from it could revert newer changes in the target.
        """
        # A linearizable read fails without a quorum, and its result is ignored. It asks for
        # starting instances, because a query for usable ones can also fail while a remote site is
        # disconnected.
        request = wire.encode(wire.Resolve(_PROBED_SERVICE, Query("starting"), "linearizable"))
        async with asyncio.timeout(TIMEOUT_S):
            try:
                await self._connection.request(wire.RESOLVE, request)
            except Denied:  # The token covers only some services.
                status = wire.decode_status(await self._connection.request(wire.STATUS))
                # A node on a slow etcd has old data too, but it still accepts writes.
                if status.age_ms > CUT_OFF_MS and not status.writable:
                    raise Unavailable(
                        f"Node {status.node} has lost quorum. Check 'waypost status'."
                    ) from None

    def _on_event(self, kind: int, watch_id: int, body: bytes) -> None:
        """Handle an event of the watch.

        The node sends routing rules in a separate ``RULES`` event, ahead of the snapshot, the
        changes or the bookmark that they belong to.
        """
        if kind == wire.RULES:
            self._next_rules |= wire.decode_rules(body)
            return

        if kind == wire.SNAPSHOT:
            part = wire.decode_snapshot(body)
            self._snapshot += part.records
            if not part.more:
                self._show_snapshot()
        elif kind == wire.CHANGES:
            self._show_changes(wire.decode_changes(body).changes)
        elif kind == wire.BOOKMARK:
            self._show_changes(changes=())  # Only rules may have changed.
        elif kind == wire.CONFIRM:
            self._connection.send_frame(wire.SEEN, watch_id, body)

    def _show_snapshot(self) -> None:
        """Replace all entries with those of the snapshot that has just been completed."""
        entries = self._records.replace_all(self._snapshot, self._next_rules)
        self._snapshot = []
        self._next_rules = {}
        self.show_all(entries)

    def _show_changes(self, changes: Iterable[Change]) -> None:
        """Update the entries that the changes or the rules in ``_next_rules`` affect."""
        updates = self._records.apply(changes, self._next_rules)
        self._next_rules = {}

        for update in updates:
            shown = self.services.get(update.service, {})
            old = [shown[instance_id] for instance_id in update.changed_ids if instance_id in shown]
            self.show(old, update.entries)

    def stored(self, copy: BackendEntry) -> BackendEntry:
        validate_instance(copy.instance)
        return copy

    async def dubbo_mapping(self, namespace: str, /) -> dict[str, str]:
        """Fetch the Dubbo applications of each interface, which are stored as Nacos configs."""
        prefix = config_key(namespace, "mapping", "")
        request = wire.encode(wire.Inspect("keys", prefix=prefix))
        async with asyncio.timeout(TIMEOUT_S):
            body = wire.decode_bytes(await self._connection.request(wire.INSPECT, request))
        texts = msgspec.json.decode(body, type=dict[str, str])
        return {key.removeprefix(prefix): text for key, text in texts.items()}

    async def write(self, steps: Sequence[SyncStep]) -> list[str]:
        """Write the steps in one batch. Return each step's reason for rejection, or "" if none."""
        if not steps:
            return []

        commands: list[ClientCommand] = []
        step_indexes: list[int] = []  # The step to which each command belongs.
        for step_index, step in enumerate(steps):
            for command in _commands(step):
                commands.append(command)
                step_indexes.append(step_index)

        body = wire.encode(commands)
        has_too_many_bytes = len(body) > REQUEST_BYTES_MAX - _FRAME_MARGIN_BYTES
        if has_too_many_bytes or len(commands) > COMMANDS_PER_WRITE_MAX:
            return await self._write_halves(steps, "The instance exceeds the maximum request size.")

        try:
            async with asyncio.timeout(TIMEOUT_S):
                response = await self._connection.request(wire.WRITE, body)
        except (Denied, Invalid, Rejected) as error:
            return await self._write_halves(steps, error.message)

        refusals = [""] * len(steps)
        outcomes = provider_wire.decode_outcomes(response).outcomes
        for step_index, outcome in zip(step_indexes, outcomes, strict=True):
            if isinstance(outcome, Refused) and outcome.code not in _ALREADY_GONE:
                refusals[step_index] = outcome.message
        return refusals

    async def _write_halves(self, steps: Sequence[SyncStep], refusal: str) -> list[str]:
        """Split a batch that was rejected as a whole, to isolate the steps that are at fault.

        A single step cannot be split, so ``refusal`` is its result.
        """
        if len(steps) == 1:
            return [refusal]
        half = len(steps) // 2
        return await self.write(steps[:half]) + await self.write(steps[half:])


def _commands(step: SyncStep) -> list[ClientCommand]:
    instance = step.entry.instance
    health = step.entry.health
    if not step.is_put:
        return [Deregister(instance.service, instance.id)]

    why = "" if health == "passing" else f"reported by {step.entry.origin}"
    commands: list[ClientCommand] = [Register(instance, "", health, why)]
    # Set the health explicitly, because a draining instance remains draining when it is registered
    # again.
    if step.action == "update":
        commands.append(SetHealth(instance.service, instance.id, health, why))
    return commands


def _connection_string(location: Location) -> ConnectionString:
    """Build the Waypost connection string for a registry URL.

    The token file may contain either a token or a full connection string. Addresses in the URL take
    precedence over addresses in the token file.
    """
    token = location.token()
    addresses = ",".join(location.addresses)
    if not token:
        text = addresses or os.environ.get(ADDRESS_VARIABLE) or ADDRESS_DEFAULT
    else:
        text = token if "@" in token else f"{token}@{addresses or ADDRESS_DEFAULT}"

    registry = parse_connection_string(text)
    return replace(registry, addresses=parse_addresses(addresses)) if addresses else registry
