"""Record each write and its author as one line of JSON in the data directory.

Lines are derived from log entries as they are applied, so every node has the same audit log. The
exception is a node that installs a snapshot from a peer, whose trail lacks the writes that the
snapshot skipped.

A write is recorded if its log entry names a principal. This is the case for every client that sends
a token, and for all clients while authentication is enforced. The steps that a node takes in a
rollout are recorded with an empty identity. The writes with which a waiting deploy only shows that
it still runs are left out.

A line describes each command or changed declaration, such as ``{"what": "drop-key", "key":
"config/a"}``. Only selected fields are copied, and never key values, token hashes or the URLs of
webhooks. A command that was not carried out has its error code in ``refused``.

Logins, rejected requests and key reads do not pass through the replicated log. Each node records
them in a separate access log, aggregated per identity and minute so that clients cannot flood it.
"""

import re
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import UTC, datetime
from functools import cache, lru_cache
from pathlib import Path
from typing import Any, Final

import msgspec

from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.json_views import AUDIT_GAPS
from waypost._base.protocol.native.commands import (
    AllOrNothing,
    Apply,
    Command,
    DropKey,
    ObtainToken,
    Outcome,
    Override,
    PutApplication,
    PutKey,
    Refused,
    Register,
    SetRouting,
    Transact,
)
from waypost._base.protocol.native.declarations import (
    DeclaredService,
    DeclaredWorker,
    Entry,
    EntryChange,
    key_text,
)
from waypost._base.protocol.problems import NodeProblem
from waypost._base.protocol.routing.rules import RoutingRule, event_of, witnesses_of
from waypost._server.catalog.state import Applied
from waypost._server.catalog.transactions import decode_transacted
from waypost._server.registry.audit.line_files import LineFiles, time_of
from waypost.errors import Rejected
from waypost.model import Revision

# Matches the boundaries between the words of a class name such as `SetHealth`.
_WORDS: Final = re.compile(r"(?<=[a-z])(?=[A-Z])")

# The command fields that are written to the audit log. These fields contain no secrets.
_LOGGED_FIELDS: Final = {
    *("service", "id", "host", "port", "node", "health", "check_id"),
    *("key", "is_prefix", "verb", "name", "grants", "is_enforced", "fingerprint", "epoch"),
    *("subject", "issuer", "audience", "claims", "failure"),
    *("namespace", "is_drained"),
}

# The command fields that hold nested structs, which are also searched for `_LOGGED_FIELDS`.
_NESTED_FIELDS: Final = ("register", "instance", "entry", "trust_rule")

# The switches, which are logged even when they are turned off. Other empty fields are omitted.
_LOGGED_IF_FALSE: Final = ("is_enforced", "is_drained")

FOLDER: Final = "audit"

# The maximum number of subjects, such as key names, which keeps an access line short.
_ABOUT_MAX: Final = 32

# The maximum length of a subject. Subjects come from clients, so longer ones are truncated.
_ABOUT_CHARS_MAX: Final = 200

_encode_lines = msgspec.json.Encoder().encode_lines


class _Registration(msgspec.Struct, gc=False, omit_defaults=True):
    """The description of a successful ``Register``, in the field order of ``_logged_fields``."""

    what: str
    service: str
    id: str
    host: str
    port: int
    node: str = ""
    health: str = ""


Description = _Registration | dict[str, Any]


class _AccessLine(msgspec.Struct, gc=False):
    """An access log entry that counts the events of one kind for one identity in one minute.

    The time, protocol and address are taken from the first of these events.
    """

    time: str
    by: str
    protocol: str
    address: str
    what: str
    count: int = 0
    about: list[str] = []


class _Line(msgspec.Struct, gc=False):
    """A line of the audit log. ``by`` is the author, and ``did`` describes each command."""

    time: str
    revision: Revision
    by: str
    protocol: str
    address: str
    did: list[Description]


class AuditTrail:
    """The audit log and the access log of one node.

    The event loop only collects lines in memory. ``tick`` passes them to a single writer thread,
    which runs its jobs in order.
    """

    def __init__(self, data_dir: str, wall_ms: Callable[[], int]) -> None:
        """Open the existing files and resume after the last recorded revision."""
        self._wall_ms = wall_ms
        self._disk = ThreadPoolExecutor(1, "waypost-audit")
        self._audit_log = LineFiles(Path(data_dir) / FOLDER, _gaps_line)
        self._access_log = LineFiles(Path(data_dir) / FOLDER / "access")
        # Earlier runs of the node have recorded the entries up to this revision. A node replays its
        # log at startup, and must not record those entries again.
        self._recorded_revision: Revision = self._audit_log.last_revision_at_start

        # The encoded lines that wait for the next `tick`, with one chunk per log entry.
        self._unwritten_lines: list[bytes] = []

        # The access lines that have not been written yet, by identity and kind of event.
        self._access_lines: dict[tuple[str, str], _AccessLine] = {}

        # The current minute since the Unix epoch. Each new minute writes the access lines.
        self._minute = wall_ms() // 60_000

    def resume(self, last: Revision) -> None:
        """Make sure that every entry after ``last``, the end of the replicated log, is recorded.

        The last line of the audit log may be damaged and name a revision above ``last``. Without
        this call, ``applied`` would then skip all entries up to that revision.
        """
        self._recorded_revision = min(self._recorded_revision, last)

    def applied(self, revision: Revision, applied: Applied) -> None:
        """Record the writes of a log entry that are attributed to a principal."""
        if revision <= self._recorded_revision:
            return

        time = time_text(applied.entry.wall_ms)
        lines: list[_Line] = []
        for by, commands, outcomes in applied.attributed:
            # The outcome of a PutApplication is 0 if it has changed nothing of substance.
            is_deploy_heartbeat = outcomes == [0] and type(commands[0]) is PutApplication
            if not is_deploy_heartbeat:
                done = [
                    describe_command(command, outcome)
                    for command, outcome in zip(commands, outcomes, strict=True)
                    if type(command) is not AllOrNothing
                ]
                lines.append(_Line(time, revision, by.name, by.protocol, by.address, done))

        # Each declaration that the log entry has changed gets a line of its own.
        for author, source, change, entry in applied.configured:
            if author.name:
                did: list[Description] = [describe_declaration(source, change, entry)]
                line = _Line(time, revision, author.name, author.protocol, author.address, did)
                lines.append(line)

        self._unwritten_lines.append(_encode_lines(lines))

    def saw(self, by: str, what: str, protocol: str, address: str, about: str) -> None:
        """Count an event in the access log.

        ``by`` is the identity, and ``what`` is the kind of event, such as "log-in". ``about`` is
        the subject of the event, such as the name of a key, or "" if it has none.
        """
        line = self._access_lines.get((by, what))
        if line is None:
            time = time_text(self._wall_ms())
            line = self._access_lines[by, what] = _AccessLine(time, by, protocol, address, what)
        line.count += 1

        about = about[:_ABOUT_CHARS_MAX]
        if about and len(line.about) < _ABOUT_MAX and about not in line.about:
            line.about.append(about)

    def tick(self) -> None:
        """Pass pending lines to the writer thread.

        If a crash loses some audit lines, the node recreates them when it replays the replicated
        log.
        """
        if self._unwritten_lines:
            self._disk.submit(self._audit_log.append, self._unwritten_lines)
            self._unwritten_lines = []
            # Only a successful append clears a failure, and the access log is written rarely.
            # Test whether it works again by appending an empty chunk, which adds no line.
            if self._access_log.failure:
                self._disk.submit(self._access_log.append, [b""])

        minute = self._wall_ms() // 60_000
        if minute != self._minute:
            self._minute = minute
            self._write_access_log()

    def problems(self) -> Iterator[NodeProblem]:
        if failure := self._audit_log.failure or self._access_log.failure:
            message = (
                f"Audit lines are being lost ({failure}). Check the free space and the "
                "permissions of the data directory."
            )
            yield NodeProblem("AuditLogFailing", "error", message)

    def _write_access_log(self) -> None:
        lines = list(self._access_lines.values())
        self._access_lines = {}
        if lines:
            self._disk.submit(self._access_log.append, [_encode_lines(lines)])

    def close(self) -> None:
        """Flush all pending lines and stop the writer thread."""
        self.tick()
        self._write_access_log()
        self._disk.shutdown()

    def lines(self, since: str, *, newest_first: bool = False) -> Iterator[bytes]:
        """Return the audit log from the time ``since`` onward, in chunks of complete lines.

        The iterator may be consumed on another thread.
        """
        self.tick()
        return self._audit_log.lines(since, self._submitted_writes(), newest_first=newest_first)

    def access_log(self, since: str) -> Iterator[bytes]:
        """Return the access log from the time ``since`` onward, in chunks of complete lines."""
        self._write_access_log()
        return self._access_log.lines(since, self._submitted_writes())

    def _submitted_writes(self) -> Future[None]:
        """Return a future that completes when the writer thread has finished its current jobs."""
        return self._disk.submit(lambda: None)  # The jobs run in order, so this one ends last.


def _gaps_line(last: bytes) -> bytes:
    """Build the line that records that the audit log is incomplete up to the line ``last``."""
    match = re.search(rb'"revision":(\d+)', last)
    revision = int(match[1]) if match else 0
    did: list[Description] = [{"what": AUDIT_GAPS}]
    return _encode_lines([_Line(time_of(last), revision, by="", protocol="", address="", did=did)])


def time_text(unix_ms: int) -> str:
    """Format a Unix time in milliseconds as ISO 8601 text, which sorts chronologically."""
    return f"{_second_text(unix_ms // 1000)}.{unix_ms % 1000:03}Z"


@lru_cache(1)
def _second_text(unix_s: int) -> str:
    return datetime.fromtimestamp(unix_s, UTC).isoformat().removesuffix("+00:00")


def describe_command(command: Command, outcome: Outcome) -> Description:
    if type(command) is Register and type(outcome) is int:
        # A successful registration is the most common write, and this path is about ten times
        # faster than the generic code below.
        instance = command.instance
        # The generic code would add the instance's name, and omit an empty host or port. An
        # instance on a node takes the fast path only if that makes no difference. An instance
        # without a node is always logged with its host and port, and without a name.
        is_same_as_generic = instance.host and instance.port and not instance.name
        if is_same_as_generic or not instance.node:
            return _Registration(
                "register",
                instance.service,
                instance.id,
                instance.host,
                instance.port,
                instance.node,
                command.health,
            )

    fields: dict[str, Any] = {"what": _name_of(type(command))}
    if isinstance(command, Transact):
        # A transaction succeeds or fails as a whole, so its operations have no refusals.
        fields["operations"] = [
            {"what": _name_of(type(operation))} | _logged_fields(operation)
            for operation in command.operations
        ]
    elif isinstance(command, Override):
        fields |= _override_fields(command)
    elif isinstance(command, SetRouting):
        fields |= _rule_fields(command.rule)
    elif isinstance(command, Apply):
        fields["source"] = command.source
    elif isinstance(command, PutApplication):
        fields |= _application_fields(command)
    elif isinstance(command, ObtainToken):
        fields["holder"] = command.holder

    if refusal := _refusal_of(command, outcome):
        fields["refused"] = refusal
    return fields | _logged_fields(command)


def _refusal_of(command: Command, outcome: Outcome) -> str:
    """Return the error code of a command that was not carried out, or else ""."""
    if isinstance(outcome, Refused):
        return outcome.code

    # These commands report a failed condition, such as a revision or a lock, in their result.
    if isinstance(command, Transact) and isinstance(outcome, bytes):
        has_failed = bool(decode_transacted(outcome).missed)
    else:
        has_failed = isinstance(command, PutKey | DropKey) and outcome == 0
    return Rejected.code if has_failed else ""


def _override_fields(command: Override) -> dict[str, Any]:
    values = command.values
    fields: dict[str, Any] = {}
    if values.weight is not None:
        fields["weight"] = values.weight
    if values.enabled is not None:
        fields["enabled"] = values.enabled
    if values.why:
        fields["why"] = values.why
    if values.meta:
        fields["meta"] = list(values.meta)  # The values may contain secrets, so log only the keys.
    if command.reset:
        fields["reset"] = list(command.reset)
    return fields


def _application_fields(command: PutApplication) -> dict[str, Any]:
    fields: dict[str, Any] = {"source": command.record.source, "deploy": command.record.deploy}
    if command.departures:
        # A program may leave a machine with several tokens, each of which has a departure.
        texts = (f"{departure.program} on {departure.machine}" for departure in command.departures)
        fields["departures"] = list(dict.fromkeys(texts))
    return fields


def describe_declaration(source: str, change: EntryChange, entry: Entry | None) -> dict[str, Any]:
    """Describe a change to a declared entry. ``entry`` is its new value, if it has one."""
    fields: dict[str, Any] = {"what": f"{change.action}-entry", "entry": key_text(change.key)}
    match entry:
        case DeclaredService(rollout=plan):
            fields["min_instances"] = entry.min_instances
            if entry.mtls is not None:
                fields["mtls"] = entry.mtls
            if entry.calls is not None:
                fields["calls"] = msgspec.to_builtins(entry.calls)
            if plan is not None:
                # The URLs of webhooks may contain secrets.
                plan = msgspec.structs.replace(plan, check_url="", notify_url="")
                fields |= {"rollout": msgspec.to_builtins(plan), "automatic": entry.automatic}
        case DeclaredWorker():
            fields["min_instances"] = entry.min_instances
        case Grants():
            fields["grants"] = _granted(entry)
        case None:
            pass
        case _:
            fields |= _logged_fields(entry)

    fields["source"] = source
    if change.owner:
        fields["taken_from"] = change.owner.name
    return fields


def _rule_fields(rule: RoutingRule | None) -> dict[str, Any]:
    """Return the fields for a service's new routing rule, which is None if it was removed."""
    if rule is None:
        return {"removed": True}
    fields: dict[str, Any] = {"shares": rule.shares}

    if (rollout := rule.rollout) is not None:
        fields |= {"rollout": rollout.version, "state": event_of(rule), "step": rollout.step}
        if rollout.label:
            fields["label"] = rollout.label
        if rollout.why:
            fields["why"] = rollout.why
        fields |= witnesses_of(rule)
    return fields


@cache
def _name_of(kind: type) -> str:
    """Return the name of a command in the log, such as "set-health" for ``SetHealth``."""
    return _WORDS.sub("-", kind.__name__).lower()


def _granted(grants: Grants) -> dict[str, Any]:
    """Return the grants that are not empty, by name."""
    return {name: value for name, value in msgspec.structs.asdict(grants).items() if value}


@cache
def _searched_fields(kind: type[msgspec.Struct]) -> list[str]:
    """Return the fields of a struct that ``_logged_fields`` must read, in declaration order."""
    return [name for name in kind.__struct_fields__ if name in {*_NESTED_FIELDS, *_LOGGED_FIELDS}]


def _logged_fields(value: msgspec.Struct) -> dict[str, Any]:
    """Collect the ``_LOGGED_FIELDS`` of a struct and of its nested structs in one flat dict."""
    fields: dict[str, Any] = {}
    for name in _searched_fields(type(value)):
        inner = getattr(value, name)
        if name in _NESTED_FIELDS and inner is not None:
            fields |= _logged_fields(inner)
        elif name in _LOGGED_FIELDS and (inner or name in _LOGGED_IF_FALSE):
            fields[name] = _granted(inner) if isinstance(inner, Grants) else inner

    return fields
