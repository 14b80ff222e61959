"""The authorization rules for commands and native protocol requests.

Any command or request without a rule requires an admin. A rule depends only on the grants and the
command, so it gives the same result on every node. If a command does not name the services or keys
that it affects, the grant must cover all of them.

``may`` and ``may_request`` are the entry points. They look up their rules in ``COMMAND_RULES`` and
``REQUEST_RULES`` at the end of this module.

The prefix of a session id determines who may use the session:

- ``by:IDENTITY:ID`` is a client's session, which only that identity may use.
- ``lease:SERVICE/ID`` keeps one instance alive. It needs the grant to register the service.
- ``holder:ID`` belongs to a lock session, and needs the right to use that lock session.

An alias check *mirrors* the health of another instance, so it needs the right to see that service.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Final, get_args

from msgspec.structs import replace

from waypost._protocol.access.credentials import WITHOUT_TOKEN
from waypost._protocol.access.identities import (
    EVERYTHING,
    Grants,
    Identity,
    covers,
    covers_all,
    covers_namespace,
    covers_service,
    key_patterns,
    may_register,
)
from waypost._protocol.access.key_names import full_key, quoted_key, short_key
from waypost._protocol.access.trust_rules import rule_name_of
from waypost._protocol.health_checks import NodeName, alias_target
from waypost._protocol.native import wire
from waypost._protocol.native.commands import (
    ActFor,
    Apply,
    Attach,
    CheckKey,
    CloseLockSession,
    Command,
    Deregister,
    Detach,
    DrainHost,
    DropCheck,
    DropKey,
    DropNode,
    EndLogin,
    FireEvent,
    InternalCommand,
    KeyOperation,
    LogOut,
    ObtainToken,
    OnCheck,
    OnNode,
    OnService,
    OpenLockSession,
    Operation,
    Override,
    PutCheck,
    PutKey,
    PutNode,
    ReadKey,
    RecordRun,
    Register,
    RegisterChecked,
    RemoveMachine,
    ReportCheck,
    ServiceCommand,
    SetHealth,
    SetMutualTls,
    SetRouting,
    Transact,
    TrustCommand,
)
from waypost._protocol.native.declarations import NAMED_KINDS, EntryKey
from waypost.errors import Denied
from waypost.model import (
    NACOS_ALIAS_KEY,
    Instance,
    ServiceName,
    namespace_of,
    written_name,
)

NEEDS_TOKEN: Final = (
    "Get a token from 'waypost allow'. For Waypost clients, set $WAYPOST to the entire connection "
    "string that it prints. Over HTTP, send the header 'Authorization: Bearer TOKEN'."
)
_OWNED_SESSION: Final = "by:"
_LEASE: Final = "lease:"
_LOCK_SESSION: Final = "holder:"
_OWNER_HASH_DIGITS: Final = 12
"""The number of hex digits in the hash that binds a lock session id to its owner.

The id is formatted as a UUID, and the hash is stored in the UUID's last group, which has 12 digits.
"""
_SHOWN_NAME_MAX: Final = 200
"""The number of characters of a client's service name that an error message shows."""
_ALIASES: Final = frozenset(("eureka.vipAddress", "eureka.secureVipAddress", NACOS_ALIAS_KEY))
"""The metadata keys whose values are comma-separated aliases for an instance's service name."""


class OperationDenied(Denied):
    """A permission error that records the denied operation for the access log."""

    def __init__(self, operation: str, message: str) -> None:
        super().__init__(message)
        self.operation = operation


def session_of(identity: str, session: str) -> str:
    """Return the id under which the catalog stores an identity's session.

    The id is prefixed with the identity name, so other identities cannot use the session even if
    they know the id that the client chose.
    """
    return f"{_OWNED_SESSION}{identity}:{session}"


def lock_session_id_of(identity: str, random: bytes) -> str:
    """Build a lock session id from 10 random bytes, formatted as the UUID that clients expect.

    The last group of the UUID is a hash that binds the id to the identity. Other identities
    therefore cannot use the lock session, even if they know its id.
    """
    assert len(random) == 10
    digits = random.hex()
    # A random UUID has the version digit 4, and its fourth group starts with 8, 9, a or b.
    variant = "89ab"[int(digits[16], 16) % 4]
    head = f"{digits[:8]}-{digits[8:12]}-4{digits[13:16]}-{variant}{digits[17:]}-"
    return head + _owner_hash(identity, head)


def _owner_hash(identity: str, head: str) -> str:
    """Return the last group of a lock session id, which hashes its owner and the other groups."""
    return sha256(f"lock session of {identity}: {head}".encode()).hexdigest()[:_OWNER_HASH_DIGITS]


# Entry points


def may(identity: Identity, command: Command | Operation) -> bool:
    """Return True if the identity is allowed to run the command."""
    if identity.grants.admin:
        return True
    rule = COMMAND_RULES.get(type(command))
    return rule is not None and rule.allows(identity, command)


def needs_identity(commands: list[Command], *, is_enforced: bool) -> bool:
    """Return True if a registry with access control refuses the commands without an identity."""
    allowed = _INTERNAL if is_enforced else _OPEN_UNTIL_ENFORCED
    return not allowed.issuperset(map(type, commands))


def subject_of(command: Command) -> tuple[str, str] | None:
    """Return a cache key for the result of ``may``, or None if the result must not be cached.

    The result is cached only for registrations without aliases, and for leases. A lease needs the
    same grant as a registration without a session, so all instances of a service share one key.
    The key is (service, session), with the session "" for a lease or for no session.
    """
    if type(command) is Register:
        instance = command.instance
        session = command.session
        if _ALIASES.isdisjoint(instance.meta):
            before_id, _, _ = session.rpartition("/")
            is_own_lease = before_id == _LEASE + instance.service
            return instance.service, "" if is_own_lease else session
    elif type(command) is Attach and command.session.startswith(_LEASE):
        return _service_of_lease(command.session), ""
    return None


def may_request(identity: Identity, kind: int, service: ServiceName = "") -> bool:
    """Return True if the identity may send this kind of native request for the given service."""
    if identity.grants.admin:
        return True
    rule = REQUEST_RULES.get(kind)
    return rule is not None and rule(identity.grants, service)


def may_operate(identity: Identity, service: ServiceName) -> bool:
    """Return True if the identity may operate a service, or all services if the name is empty."""
    return identity.grants.admin or covers_service(identity.grants.operate, service)


def may_inspect(identity: Identity, service: ServiceName) -> bool:
    """Return True if the identity may see who calls a service and who has changed it."""
    return identity.grants.viewer or may_operate(identity, service)


# Error messages


def denied(identity: Identity, what: str, option: str = "") -> OperationDenied:
    """Build the error for a forbidden operation.

    ``what`` is a verb phrase, such as "drain 'a'". ``option`` is the option that would grant it.
    """
    if identity.name in WITHOUT_TOKEN:
        return OperationDenied(what, f"The registry requires a token to {what}. {NEEDS_TOKEN}")

    if rule := rule_name_of(identity.name):
        fix = f"in the trust rule {rule!r}"
        if option:
            fix += f", with {option}"
    elif option:
        fix = f"with 'waypost allow {identity.name} --add {option}'"
    else:
        fix = f"with 'waypost allow {identity.name} --add' and the option for that permission"
    problem = f"The identity {identity.name!r} lacks permission to {what}."
    return OperationDenied(what, f"{problem} An admin can grant it {fix}.")


def denied_lookup(identity: Identity, service: ServiceName) -> OperationDenied:
    """Build the error for a forbidden lookup or watch. An empty name means all services."""
    what = f"resolve {service!r}" if service else "resolve all services"
    # The client chooses the name, which must not become a wildcard or code in an admin's shell.
    if not re.fullmatch(r"\w[\w./-]*", service):
        return denied(identity, what)

    # An identity in a namespace needs a leading slash to name a service without a namespace.
    is_outside = identity.grants.namespace and "/" not in service
    argument = f"/{service}" if is_outside else service
    error = denied(identity, what, f"--resolve {argument}")
    if identity.name in WITHOUT_TOKEN:
        return error
    return OperationDenied(what, f"{error.message} To also permit calls, use --calls {argument}.")


def denied_command(identity: Identity, command: Command) -> OperationDenied:
    """Build the error for a forbidden command."""
    what = what_it_does(command)
    grants = identity.grants
    # The pattern "*" covers one namespace. Say so if a grant for all of them would be enough.
    wider = replace(grants, operate=(EVERYTHING,))
    if "*" in grants.operate and may(replace(identity, grants=wider), command):
        what += f", which needs a grant for other namespaces, such as --operate '{EVERYTHING}'"
    return denied(identity, what)


def what_it_does(command: Command) -> str:
    """Describe a command for an error message, for example "write the key 'a'"."""
    rule = COMMAND_RULES.get(type(command))
    mirrored = _mirrored(command)
    action = _ADMIN_ACTION if rule is None else rule.action.format(_target_of(command))
    if mirrored:
        return f"{action} with an alias check of {mirrored[0][:_SHOWN_NAME_MAX]!r}"
    return action


def _target_of(command: Command) -> str:
    """Name the key, the services or the node that a command affects, for a rule's ``action``."""
    if isinstance(command, PutKey | DropKey):
        is_prefix = isinstance(command, DropKey) and command.is_prefix
        return f"the {'keys under' if is_prefix else 'key'} {quoted_key(command.key)}"
    if isinstance(command, RegisterChecked):
        command = command.register

    names = [getattr(command, "service", "")]
    if isinstance(command, Register):
        names = [command.instance.service, *_aliases(command.instance)]
    quoted = [repr(name[:_SHOWN_NAME_MAX]) for name in dict.fromkeys(names) if name]
    return " and ".join(quoted) or "a node"  # Commands for node checks have no service.


# Services


def _may_change(grants: Grants, service: ServiceName) -> bool:
    return may_register(grants, service) or covers_service(grants.operate, service)


def _may_see(grants: Grants, service: ServiceName) -> bool:
    """Return True if the grants allow reading a service. An empty name means all services."""
    return grants.viewer or _may_report(grants, service)


def may_see_namespace(grants: Grants, namespace: str) -> bool:
    """Return True if a pattern allows reading every service of a namespace."""
    return covers_namespace(grants.lookups + grants.register + grants.operate, namespace)


def sees_one_namespace(grants: Grants) -> bool:
    """Return True if the grants show every service of their own namespace, and no other."""
    patterns = grants.lookups + grants.register + grants.operate
    return (
        not (grants.admin or grants.viewer)
        and may_see_namespace(grants, grants.namespace)
        and all(namespace_of(pattern) == grants.namespace for pattern in patterns)
    )


def _may_report(grants: Grants, service: ServiceName) -> bool:
    """Return True if the grants allow reporting calls, which can roll a release back."""
    return covers_service(grants.lookups, service) or _may_change(grants, service)


def _may_see_checks(grants: Grants, service: ServiceName) -> bool:
    return grants.viewer or _may_change(grants, service)


def _may_register(identity: Identity, command: Register) -> bool:
    grants = identity.grants
    instance = command.instance
    if not may_register(grants, instance.service):
        return False

    has_aliases = not _ALIASES.isdisjoint(instance.meta)
    if has_aliases and not all(may_register(grants, alias) for alias in _aliases(instance)):
        return False
    return not command.session or _may_use_session(identity, command.session)


def _may_record_run(identity: Identity, command: RecordRun) -> bool:
    return may_register(identity.grants, command.service) and (
        not command.session or _may_use_session(identity, command.session)
    )


def _may_change_service(identity: Identity, command: ServiceCommand) -> bool:
    return _may_change(identity.grants, command.service)


def _may_operate_service(identity: Identity, command: ServiceCommand | SetMutualTls) -> bool:
    return may_operate(identity, command.service)


def _may_override(identity: Identity, command: Override) -> bool:
    """Return True if the identity may set the values. Metadata needs the grant to register."""
    grants = identity.grants
    meta = command.values.meta
    if not meta:
        return _may_change(grants, command.service)
    # The alias keys can publish the instance under another name. That name also depends on the
    # provider's metadata, which the command does not contain, so the grant must cover all services.
    if not _ALIASES.isdisjoint(meta):
        return EVERYTHING in grants.register
    return may_register(grants, command.service)


def _may_drain_host(identity: Identity, command: DrainHost) -> bool:
    grants = identity.grants
    if command.service:  # A provider must not drain its successors, or end an operator's drain.
        return covers_service(grants.operate, command.service)
    if command.namespace:
        return covers_namespace(grants.operate, command.namespace)
    return EVERYTHING in grants.operate


def may_declare(grants: Grants, key: EntryKey) -> bool:
    """Return True if the grants allow changing or pruning an entry of a configuration."""
    kind, name = key
    return grants.admin or (kind in NAMED_KINDS and covers_service(grants.operate, name))


def _may_apply(identity: Identity, command: Apply) -> bool:
    # The catalog prunes only the entries that the identity may declare.
    grants = identity.grants
    return bool(grants.operate) and all(may_declare(grants, key) for key in command.entries())


def _aliases(instance: Instance) -> list[str]:
    """Return the other service names under which an instance's metadata publishes it."""
    texts = [instance.meta.get(key, "") for key in sorted(_ALIASES)]
    # Eureka clients compare aliases in uppercase, where "ß" equals "ss", so normalize the case via
    # uppercase. An alias may have a namespace.
    aliases = ",".join(texts).upper().lower().split(",")
    names = [written_name(alias.strip()) for alias in aliases]
    return list(filter(None, names))


# Sessions


def _may_use_session(identity: Identity, session: str) -> bool:
    """Return True if the identity may use the session.

    Normally, the identity must own the session. A lease session, which keeps a single instance
    alive, may be used by any identity that may register the instance's service.
    """
    if session.startswith(_LEASE):
        return may_register(identity.grants, _service_of_lease(session))
    if session.startswith(_LOCK_SESSION):
        return _may_use_lock_session(identity, session.removeprefix(_LOCK_SESSION))
    is_own = session.startswith(session_of(identity.name, ""))
    # Clients without a token share one identity, which needs a grant to register to use sessions.
    return is_own and (identity.name not in WITHOUT_TOKEN or bool(identity.grants.register))


def _service_of_lease(session: str) -> ServiceName:
    """Return the service name in a "lease:SERVICE/ID" session id, or "" for any other id."""
    is_lease = session.startswith(_LEASE)
    return session.removeprefix(_LEASE).rpartition("/")[0] if is_lease else ""


def _may_end_session(identity: Identity, command: Detach) -> bool:
    """Return True if the identity may end the session.

    An identity that may remove an instance may also end that instance's lease session.
    """
    service = _service_of_lease(command.session)
    if service:
        return _may_change(identity.grants, service)
    return _may_use_session(identity, command.session)


# Checks and nodes


def _may_set_check(identity: Identity, command: PutCheck | DropCheck | ReportCheck) -> bool:
    if not command.service:
        return _may_change_node(identity.grants, command.node) and _may_mirror(identity, command)
    return _may_change(identity.grants, command.service) and _may_mirror(identity, command)


def _may_change_node(grants: Grants, node: NodeName) -> bool:
    # A change to a node affects every service on it. It therefore needs a grant for all services,
    # unless the identity is that node's agent.
    return covers(grants.agent, node) or EVERYTHING in grants.operate


def _may_mirror(identity: Identity, command: Command) -> bool:
    """Return True if the identity may see every service whose health its alias checks reveal."""
    return all(_may_see(identity.grants, service) for service in _mirrored(command))


def _mirrored(command: Command) -> list[ServiceName]:
    """Return the services whose health the command's alias checks would reveal."""
    if not isinstance(command, PutCheck | RegisterChecked):
        return []
    checks = (command.check,) if isinstance(command, PutCheck) else command.checks
    return [alias_target(check)[0] for check in checks if check.kind == "alias"]


def _may_do_on_node(identity: Identity, operation: OnNode | OnService | OnCheck) -> bool:
    """Return True if the identity may run a node, service or check operation in a transaction.

    These operations can affect any service on a node, so the identity needs a grant for all
    services. Reading a check requires the "operate" grant, because a check's target and output may
    contain passwords.
    """
    grants = identity.grants
    is_plain_read = operation.verb == "get" and not isinstance(operation, OnCheck)
    return EVERYTHING in (grants.lookups if is_plain_read else grants.operate)


# Keys


def _may_use_lock_session(identity: Identity, lock_session_id: str) -> bool:
    """Return True if the identity owns the lock session or may use all keys of its namespace."""
    keys = key_patterns(identity.grants.keys, identity.grants.namespace, lock_session_id)
    if not keys:
        return False
    if covers_all(keys, full_key("", namespace_of(lock_session_id))):
        return True

    head = short_key(lock_session_id)[:-_OWNER_HASH_DIGITS]
    last_group = lock_session_id[-_OWNER_HASH_DIGITS:]
    return last_group == _owner_hash(identity.name, head)


def _covers_key(identity: Identity, patterns: tuple[str, ...], operation: KeyOperation) -> bool:
    is_prefix = isinstance(operation, ReadKey | DropKey) and operation.is_prefix
    full = key_patterns(patterns, identity.grants.namespace, operation.key)
    return covers_all(full, operation.key) if is_prefix else covers(full, operation.key)


def _may_put_key(identity: Identity, command: PutKey) -> bool:
    if not _covers_key(identity, identity.grants.keys, command):
        return False
    holders = filter(None, (command.acquire, command.release))
    return all(_may_use_lock_session(identity, holder) for holder in holders)


def _may_read_key(identity: Identity, operation: ReadKey | CheckKey) -> bool:
    return _covers_key(identity, identity.grants.keys + identity.grants.keys_read, operation)


# The tables of rules


@dataclass(frozen=True)
class Rule:
    """The permission that a command needs."""

    action: str
    """A verb phrase for "permission denied" messages. ``{}`` stands for the service or the key."""
    allows: Callable[[Identity, Any], bool]


_ADMIN_ACTION: Final = "perform this admin operation"
_TRANSACT: Final = "run every operation in this transaction"
COMMAND_RULES: Final[dict[type[Command | Operation], Rule]] = {
    Register: Rule("register {}", _may_register),
    RegisterChecked: Rule(
        "register {}",
        lambda who, command: _may_register(who, command.register) and _may_mirror(who, command),
    ),
    Deregister: Rule("deregister instances of {}", _may_change_service),
    SetHealth: Rule("change the health of {}", _may_change_service),
    Override: Rule("override the weight, state or metadata of {}", _may_override),
    DrainHost: Rule("drain this host for these services, or undo that", _may_drain_host),
    SetRouting: Rule("change the split or the rollout of {}", _may_operate_service),
    SetMutualTls: Rule("start or end the enforcement of mutual TLS for {}", _may_operate_service),
    RecordRun: Rule("record the runs of {}", _may_record_run),
    Apply: Rule("apply this configuration", _may_apply),
    Attach: Rule(
        "open or renew this session", lambda who, command: _may_use_session(who, command.session)
    ),
    Detach: Rule("end this session", _may_end_session),
    PutCheck: Rule("set the health checks of {}", _may_set_check),
    DropCheck: Rule("remove the health checks of {}", _may_set_check),
    ReportCheck: Rule("report check results for {}", _may_set_check),
    PutNode: Rule("register a node", lambda who, put: _may_change_node(who.grants, put.entry.name)),
    DropNode: Rule("deregister a node", lambda who, drop: _may_change_node(who.grants, drop.node)),
    RemoveMachine: Rule("remove a machine", lambda who, drop: covers(who.grants.agent, drop.node)),
    FireEvent: Rule(
        "fire an event",
        lambda who, event: covers_namespace(who.grants.operate, namespace_of(event.name)),
    ),
    EndLogin: Rule("end this login", lambda who, command: who.name == command.name),
    LogOut: Rule("end this login", lambda who, command: who.name == command.name),
    ObtainToken: Rule(
        "obtain this token",
        lambda who, command: command.name in who.grants.deploy and command.holder == who.name,
    ),
    PutKey: Rule("write {}", _may_put_key),
    DropKey: Rule("delete {}", lambda who, command: _covers_key(who, who.grants.keys, command)),
    OpenLockSession: Rule(
        "create a lock session", lambda who, command: _may_use_lock_session(who, command.id)
    ),
    CloseLockSession: Rule(
        "destroy this lock session", lambda who, command: _may_use_lock_session(who, command.id)
    ),
    Transact: Rule(_TRANSACT, lambda who, command: all(may(who, op) for op in command.operations)),
    ReadKey: Rule(_TRANSACT, _may_read_key),
    CheckKey: Rule(_TRANSACT, _may_read_key),
    OnNode: Rule(_TRANSACT, _may_do_on_node),
    OnService: Rule(_TRANSACT, _may_do_on_node),
    OnCheck: Rule(_TRANSACT, _may_do_on_node),
}
"""The rule for each command that a grant allows. All other commands require an admin."""
_INTERNAL: Final = frozenset(get_args(InternalCommand))
_OPEN_UNTIL_ENFORCED: Final = _INTERNAL.union(COMMAND_RULES, get_args(TrustCommand), [ActFor])
"""The commands that need no identity until authentication is enforced.

A node checks for an admin before it writes a ``TrustCommand``. ``ActFor`` has its own refusal.
"""


def _always(_: Grants, __: ServiceName) -> bool:
    return True


def _is_viewer(grants: Grants, _: ServiceName) -> bool:
    return grants.viewer


def _may_run_agent(grants: Grants, node: NodeName) -> bool:
    return covers(grants.agent, node)


REQUEST_RULES: Final[dict[int, Callable[[Grants, ServiceName], bool]]] = {
    # These requests are always allowed, because each command in them is authorized separately.
    wire.WRITE: _always,
    wire.ROLLOUT: _always,
    wire.CONFIGURE: _always,
    wire.PROTECTION: _always,
    wire.ATTACH: _always,
    wire.DETACH: _always,
    # These requests need no grant, because they only concern the connection and its open watches.
    wire.HELLO: _always,
    wire.LOGIN: _always,
    wire.STANDING: _always,
    wire.UNWATCH: _always,
    wire.SEEN: _always,
    wire.CHOICE: _always,
    wire.PING: _always,
    wire.PONG: _always,
    wire.STATUS: _always,
    wire.CERTIFICATE: _always,
    wire.SIGN: _always,
    # These requests are always allowed, because the responses include only the services that the
    # identity may see.
    wire.LIST: _always,
    wire.INSPECT: _always,
    wire.RESOLVE: _may_see,
    wire.WATCH: _may_see,
    wire.READY: _may_see,
    wire.TRAFFIC: _may_report,
    wire.ATTEMPTS: _may_report,
    # The resolve grant does not cover checks, because their targets and output may hold passwords.
    wire.CHECKS: _may_see_checks,
    wire.DRAIN: _may_change,
    wire.VERIFY: _may_change,
    wire.LOAD: _may_change,
    wire.ADMISSION: may_register,
    # These requests name an agent's machine instead of a service.
    wire.AGENT_REPORT: _may_run_agent,
    wire.AGENT_RESULTS: _may_run_agent,
    wire.AGENT_ENTRIES: _may_run_agent,
    wire.AGENT_ACCOUNT: _may_run_agent,
    wire.AGENT_DNS: _may_run_agent,
    wire.AGENT_TUNNEL: _may_run_agent,
    wire.AUDIT: _is_viewer,
    wire.ACCESS_LOG: _is_viewer,
    # The operations of these requests that change something also check for an admin.
    wire.CLUSTER: _is_viewer,
    wire.ACCESS: lambda grants, _: grants.viewer or bool(grants.deploy),
}
"""The authorization rule for each kind of request.

Requests without a rule, such as BACKUP, require an admin.
"""
