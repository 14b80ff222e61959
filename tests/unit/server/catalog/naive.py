"""A slow, simple reference implementation of the catalog that shares none of its code.

It scans one flat list of dicts, computes the eviction rate with fractions, and shares no values.
"""

from fractions import Fraction
from math import ceil
from typing import Any

from waypost._protocol.commands import (
    Attach,
    Command,
    Deregister,
    Detach,
    Expire,
    LogBatch,
    Register,
    SetHealth,
    Suspect,
    Sweep,
)

Entry = dict[str, Any]


class Naive:
    def __init__(self) -> None:
        self.index = 0
        self.now_ms = 0
        self.serial = 0
        self.entries: list[Entry] = []
        self.sessions: dict[str, Entry] = {}
        self.queue: list[tuple[str, str]] = []
        """The orphans of all services, oldest first."""
        self.tokens: dict[str, tuple[Fraction, int, int]] = {}
        """The remaining evictions, the capacity and the time of the last update, by service."""
        self.changes: list[tuple[int, str, Entry, int]] = []

    def apply(self, index: int, batch: LogBatch) -> list[list[int | str]]:
        self.index = index
        self.now_ms = max(self.now_ms, batch.stamp_ms)
        return [[self._one(command) for command in part] for part in batch.parts]

    def _one(self, command: Command) -> int | str:
        if isinstance(command, Register):
            return self._register(command)
        if isinstance(command, Sweep):
            return self._sweep()
        if isinstance(command, Deregister | SetHealth):
            return self._to_instance(command)
        return self._to_session(command)

    def _register(self, command: Register) -> int | str:
        given = command.instance
        if command.session and command.session not in self.sessions:
            return "unknown-session"
        held = self._get(given.service, given.id)
        incarnation = given.incarnation
        if held is None:
            if incarnation != 0 and not (0 < incarnation < 2**53 or 0 < incarnation <= self.serial):
                return "invalid"
            incarnation = incarnation or self._new()
        elif incarnation == 0:
            orphan = (given.service, given.id) in self.queue
            has_moved = held["content"][:2] != (given.host, given.port)
            is_new = orphan or has_moved or held["session"] != command.session
            incarnation = self._new() if is_new else held["incarnation"]
        elif incarnation < held["incarnation"]:
            return "superseded"
        elif (
            incarnation > held["incarnation"] and incarnation >= 2**53 and incarnation > self.serial
        ):
            return "invalid"
        self.serial = max(self.serial, incarnation)
        entry: Entry = {
            "service": given.service,
            "id": given.id,
            "incarnation": incarnation,
            "content": (
                given.host,
                given.port,
                given.weight,
                given.zone,
                given.version,
                given.tags,
                dict(given.meta),
                dict(given.ports),
            ),
            "health": command.health,
            "why": command.why,
            "since": self.now_ms,
            "suspect": False,
            "session": command.session,
        }
        if held is None:
            self.entries.append(entry)
            self._record("up", entry)
            return incarnation
        if held["health"] == "draining" and incarnation == held["incarnation"]:
            entry["health"], entry["why"] = "draining", held["why"]
        if held["health"] == entry["health"]:
            entry["since"] = held["since"]
        if {**held, "revision": 0} == {**entry, "revision": 0}:
            return incarnation
        self._leave_queue(entry)
        self._set(held, entry)
        return incarnation

    def _to_instance(self, command: Deregister | SetHealth) -> int | str:
        if not any(entry["service"] == command.service for entry in self.entries):
            return "unknown-service"
        held = self._get(command.service, command.id)
        if held is None:
            return "unknown-instance"
        if command.incarnation and command.incarnation < held["incarnation"]:
            return "superseded"
        if command.incarnation and command.incarnation > held["incarnation"]:
            return "unknown-instance"
        if isinstance(command, Deregister):
            self._drop(held, "deregistered")
        elif (held["health"], held["why"]) != (command.health, command.why):
            since = held["since"] if held["health"] == command.health else self.now_ms
            self._set(held, {"health": command.health, "why": command.why, "since": since})
        return 0

    def _to_session(self, command: Attach | Detach | Suspect | Expire) -> int | str:
        name = command.session
        if isinstance(command, Attach):
            if name == "":
                return "invalid"
            self.sessions[name] = {
                "node": command.node,
                "attachment": self._new(),
                "ttl": command.ttl_ms,
                "grace": command.grace_ms,
            }
            for entry in self._of(name):
                if entry["suspect"]:
                    why = "" if entry["why"] == "connection lost" else entry["why"]
                    self._set(entry, {"suspect": False, "why": why})
            return int(self.sessions[name]["attachment"])
        if isinstance(command, Detach):
            if name not in self.sessions:
                return "unknown-session"
            for entry in self._of(name):
                self._drop(entry, "session ended")
            del self.sessions[name]
            return 0
        if name not in self.sessions or self.sessions[name]["attachment"] != command.attachment:
            return 0
        if isinstance(command, Suspect):
            fresh = [entry for entry in self._of(name) if not entry["suspect"]]
            for entry in fresh:
                self._set(entry, {"suspect": True, "why": entry["why"] or "connection lost"})
            return len(fresh)
        return self._expire(name, command.why or "lease expired")

    def _expire(self, session: str, why: str) -> int:
        evicted = 0
        of_session = self._of(session)
        waiting = {service for service, _ in self.queue}
        # The size of a service is measured once per command, before any eviction.
        sizes = {entry["service"]: self._size(entry["service"]) for entry in of_session}
        for entry in of_session:
            service = entry["service"]
            if service not in waiting and self._allowed(service, sizes[service]):
                self._drop(entry, why)
                evicted += 1
                continue
            if entry["why"] not in ("", "connection lost"):
                self._set(entry, {"suspect": True, "session": ""})
            else:
                self._set(entry, {"suspect": True, "session": "", "why": why})
            self.queue.append((service, entry["id"]))
        del self.sessions[session]
        return evicted

    def _sweep(self) -> int:
        evicted = 0
        for service in sorted({service for service, _ in self.queue}):
            size = self._size(service)
            for name, instance_id in list(self.queue):
                if name == service and self._allowed(service, size):
                    entry = self._get(name, instance_id)
                    assert entry is not None
                    self._drop(entry, "lease expired; eviction was rate-limited")
                    evicted += 1
        return evicted

    def _allowed(self, service: str, size: int) -> bool:
        capacity = max(5, ceil(Fraction(3, 10) * size))
        left = Fraction(capacity)
        if service in self.tokens:
            before, limit, at_ms = self.tokens[service]
            limit = max(limit, capacity)
            refilled = before + Fraction(limit * (self.now_ms - at_ms), 30_000)
            if refilled < limit:
                left, capacity = refilled, limit
        if left < 1:
            return False
        self.tokens[service] = left - 1, capacity, self.now_ms
        return True

    def _new(self) -> int:
        self.serial = max(self.serial + 1, self.index)
        return self.serial

    def _size(self, service: str) -> int:
        return sum(entry["service"] == service for entry in self.entries)

    def _get(self, service: str, instance_id: str) -> Entry | None:
        for entry in self.entries:
            if (entry["service"], entry["id"]) == (service, instance_id):
                return entry
        return None

    def _of(self, session: str) -> list[Entry]:
        found = [entry for entry in self.entries if entry["session"] == session]
        return sorted(found, key=lambda entry: (entry["service"], entry["id"]))

    def _set(self, entry: Entry, fields: Entry) -> None:
        entry.update(fields)
        self._record("changed", entry)

    def _drop(self, entry: Entry, why: str) -> None:
        self.entries.remove(entry)
        self._leave_queue(entry)
        entry["why"] = why
        self._record("down", entry)
        if self._size(entry["service"]) == 0:
            self.tokens.pop(entry["service"], None)

    def _leave_queue(self, entry: Entry) -> None:
        if (entry["service"], entry["id"]) in self.queue:
            self.queue.remove((entry["service"], entry["id"]))

    def _record(self, kind: str, entry: Entry) -> None:
        entry["revision"] = self.index
        self.changes.append((self.index, kind, dict(entry), self.now_ms))
