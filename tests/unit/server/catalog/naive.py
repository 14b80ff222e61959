"""A slow, simple reference implementation of the catalog that shares none of its code.

It scans one flat list of dicts, and shares no values.
"""

from typing import Any

from waypost._base.protocol.native.commands import (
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
        self.changes: list[tuple[int, str, Entry, int]] = []

    def apply(self, index: int, batch: LogBatch) -> list[list[int | str]]:
        self.index = index
        self.now_ms = max(self.now_ms, batch.stamp_ms)
        return [[self._one(command) for command in part] for part in batch.parts]

    def _one(self, command: Command) -> int | str:
        if isinstance(command, Register):
            return self._register(command)
        if isinstance(command, Sweep):
            return self._sweep(command)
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
            has_moved = held["content"][:2] != (given.host, given.port)
            is_new = has_moved or held["session"] != command.session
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
                    self._set(entry, {"suspect": False})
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
                self._set(entry, {"suspect": True})
            return len(fresh)
        return self._expire(name, command.why or "lease expired")

    def _expire(self, session: str, why: str) -> int:
        entries = self._of(session)
        for entry in entries:
            self._drop(entry, why)
        del self.sessions[session]
        return len(entries)

    def _sweep(self, command: Sweep) -> int:
        evicted = 0
        for service, instance_id, revision, why in command.evictions:
            entry = self._get(service, instance_id)
            if entry is not None and entry["revision"] == revision:
                self._drop(entry, why)
                evicted += 1
        return evicted

    def _new(self) -> int:
        self.serial = max(self.serial + 1, self.index)
        return self.serial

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
        entry["why"] = why
        self._record("down", entry)

    def _record(self, kind: str, entry: Entry) -> None:
        entry["revision"] = self.index
        self.changes.append((self.index, kind, dict(entry), self.now_ms))
