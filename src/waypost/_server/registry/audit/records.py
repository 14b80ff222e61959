"""Build the records with which a line of the audit log describes a write.

A record is a JSON object for one command or one changed declaration, such as
``{"what": "drop-key", "key": "config/a"}``. Only selected fields are copied into it, so that it
contains no secrets. The record of a write that was not carried out has its error code in
``refused``.
"""

import re
from functools import cache
from typing import Any, Final

import msgspec

from waypost._protocol.access.identities import Grants
from waypost._protocol.native.commands import (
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
from waypost._protocol.native.declarations import (
    DeclaredService,
    DeclaredWorker,
    Entry,
    EntryChange,
    key_text,
)
from waypost._protocol.routing.rules import RoutingRule, event_of, witnesses_of
from waypost._server.catalog.transactions import decode_transacted
from waypost.errors import Rejected

_WORDS: Final = re.compile(r"(?<=[a-z])(?=[A-Z])")
"""Matches the boundaries between the words of a class name such as ``SetHealth``."""
_LOGGED_FIELDS: Final = {
    *("service", "id", "host", "port", "node", "health", "check_id"),
    *("key", "is_prefix", "verb", "name", "grants", "is_enforced", "fingerprint", "epoch"),
    *("subject", "issuer", "audience", "claims", "failure"),
    *("namespace", "is_drained"),
}
"""The command fields that are written to the audit log. These fields contain no secrets."""
_NESTED_FIELDS: Final = ("register", "instance", "entry", "trust_rule")
"""The command fields that hold nested structs, which are also searched for ``_LOGGED_FIELDS``."""
_LOGGED_IF_FALSE: Final = ("is_enforced", "is_drained")
"""The switches, which are logged even when they are turned off. Other empty fields are omitted."""


class _Registration(msgspec.Struct, gc=False, omit_defaults=True):
    """The record of a successful ``Register``, in the field order of ``_logged_fields``."""

    what: str
    service: str
    id: str
    host: str
    port: int
    node: str = ""
    health: str = ""


Description = _Registration | dict[str, Any]


def describe_command(command: Command, outcome: Outcome) -> Description:
    """Build the audit record for a command, including the error code if it was rejected."""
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
    """Build the audit record for a change to a declared entry, such as a service.

    ``source`` names the origin of the declaration, and ``entry`` is its new value, if it has one.
    """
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
