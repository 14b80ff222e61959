"""Authorize commands, and build the errors that say what was denied and how an admin can grant it.

``may`` looks up a command's rule in ``COMMAND_RULES``. A command without a rule requires an admin.
A rule depends only on the identity and the command, so it gives the same result on every node.

The ``covers`` functions test whether the patterns of a grant match a name. If a command does not
name the services that it affects, the grant must contain ``EVERYTHING``.

An alias check mirrors the health of another instance, so it needs the right to see that service.
"""

import re
import shlex
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, get_args

from msgspec.structs import replace

from waypost._base.protocol.access.credentials import WITHOUT_TOKEN
from waypost._base.protocol.access.identities import (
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
from waypost._base.protocol.access.key_names import full_key, quoted_key
from waypost._base.protocol.access.trust_rules import rule_name_of
from waypost._base.protocol.health_checks import NodeName, alias_target
from waypost._base.protocol.native.commands import (
    ActFor,
    AllOrNothing,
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
from waypost._base.protocol.native.declarations import NAMED_KINDS, EntryKey
from waypost._server.catalog.access.grants import may_change, may_operate, may_see
from waypost._server.catalog.access.session_ids import (
    LEASE_PREFIX,
    LOCK_SESSION_PREFIX,
    owns_lock_session,
    service_of_lease,
    session_of,
)
from waypost.errors import Denied
from waypost.model import NACOS_ALIAS_KEY, Instance, ServiceName, namespace_of, written_name

# The metadata keys whose values are comma-separated aliases for an instance's service name.
_ALIAS_KEYS: Final = frozenset(("eureka.vipAddress", "eureka.secureVipAddress", NACOS_ALIAS_KEY))

NEEDS_TOKEN: Final = (
    "Get a token from 'waypost allow'. For Waypost clients, set $WAYPOST to the entire connection "
    "string that it prints. Over HTTP, send the header 'Authorization: Bearer TOKEN'."
)
# The description of a command that has no rule, and therefore requires an admin.
_ADMIN_ACTION: Final = "perform this admin operation"

# The number of characters of a client's service name that an error message shows.
_SHOWN_NAME_MAX: Final = 200


# Entry points


def may(identity: Identity, command: Command | Operation) -> bool:
    if identity.grants.admin:
        return True
    rule = COMMAND_RULES.get(type(command))
    return rule is not None and rule.allows(identity, command)


def permission_cache_key(command: Command) -> tuple[str, str] | None:
    """Return a cache key for the result of ``may``, or None if the result must not be cached.

    Only leases and registrations without aliases are cached. The key is (service, session).

    A lease of the service needs no grant beyond the one to register the service. It therefore gets
    the same key as no session, (service, ""), which all instances of the service then share.
    """
    if type(command) is Register:
        instance = command.instance
        session = command.session
        if _ALIAS_KEYS.isdisjoint(instance.meta):
            without_instance_id, _, _ = session.rpartition("/")  # A lease is "lease:SERVICE/ID".
            is_own_lease = without_instance_id == LEASE_PREFIX + instance.service
            return instance.service, "" if is_own_lease else session
    elif type(command) is Attach and command.session.startswith(LEASE_PREFIX):
        return service_of_lease(command.session), ""
    return None


# Services


def _may_register_instance(identity: Identity, command: Register) -> bool:
    grants = identity.grants
    instance = command.instance
    if not may_register(grants, instance.service):
        return False

    has_aliases = not _ALIAS_KEYS.isdisjoint(instance.meta)
    if has_aliases and not all(may_register(grants, alias) for alias in aliases_of(instance)):
        return False
    return not command.session or _may_use_session(identity, command.session)


def _may_register_checked(identity: Identity, command: RegisterChecked) -> bool:
    is_allowed = _may_register_instance(identity, command.register)
    return is_allowed and _may_see_mirrored(identity, command)


def _may_record_run(identity: Identity, command: RecordRun) -> bool:
    return may_register(identity.grants, command.service) and (
        not command.session or _may_use_session(identity, command.session)
    )


def _may_change_service(identity: Identity, command: ServiceCommand) -> bool:
    return may_change(identity.grants, command.service)


def _may_operate_service(identity: Identity, command: ServiceCommand | SetMutualTls) -> bool:
    return may_operate(identity, command.service)


def _may_override(identity: Identity, command: Override) -> bool:
    """Return True if the identity may set the values. Metadata needs the grant to register."""
    grants = identity.grants
    meta = command.values.meta
    if not meta:
        return may_change(grants, command.service)
    # The alias keys can publish the instance under another name. That name also depends on the
    # provider's metadata, which the command does not contain, so the grant must cover all services.
    if not _ALIAS_KEYS.isdisjoint(meta):
        return EVERYTHING in grants.register
    return may_register(grants, command.service)


def _may_drain_host(identity: Identity, command: DrainHost) -> bool:
    """Return True if the identity may operate all services that the host's drain applies to.

    The grant to register is not enough. With it, one instance could make the later instances at
    its host start drained, or could end an operator's drain.
    """
    grants = identity.grants
    if command.service:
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


def aliases_of(instance: Instance) -> list[str]:
    """Return the other service names under which an instance's metadata publishes it."""
    texts = [instance.meta.get(key, "") for key in sorted(_ALIAS_KEYS)]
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
    if session.startswith(LEASE_PREFIX):
        return may_register(identity.grants, service_of_lease(session))
    if session.startswith(LOCK_SESSION_PREFIX):
        return _may_use_lock_session(identity, session.removeprefix(LOCK_SESSION_PREFIX))
    is_own = session.startswith(session_of(identity.name, ""))
    # Clients without a token share one identity, which needs a grant to register to use sessions.
    return is_own and (identity.name not in WITHOUT_TOKEN or bool(identity.grants.register))


def _may_end_session(identity: Identity, command: Detach) -> bool:
    """Return True if the identity may end the session.

    An identity that may remove an instance may also end that instance's lease session.
    """
    service = service_of_lease(command.session)
    if service:
        return may_change(identity.grants, service)
    return _may_use_session(identity, command.session)


# Checks and nodes


def _may_set_check(identity: Identity, command: PutCheck | DropCheck | ReportCheck) -> bool:
    if command.service:
        may_change_target = may_change(identity.grants, command.service)
    else:
        may_change_target = _may_change_node(identity.grants, command.node)
    return may_change_target and _may_see_mirrored(identity, command)


def _may_change_node(grants: Grants, node: NodeName) -> bool:
    # A change to a node affects every service on it. It therefore needs a grant for all services,
    # unless the identity is that node's agent.
    return covers(grants.agent, node) or EVERYTHING in grants.operate


def _may_see_mirrored(identity: Identity, command: Command) -> bool:
    return all(may_see(identity.grants, service) for service in mirrored_services(command))


def mirrored_services(command: Command) -> list[ServiceName]:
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
    # A lock session id has a namespace in the same form as a key, so the key functions accept it.
    keys = key_patterns(identity.grants.keys, identity.grants.namespace, lock_session_id)
    if not keys:
        return False
    namespace_prefix = full_key("", namespace_of(lock_session_id))
    return covers_all(keys, namespace_prefix) or owns_lock_session(identity.name, lock_session_id)


def _covers_key(identity: Identity, patterns: tuple[str, ...], operation: KeyOperation) -> bool:
    is_prefix = isinstance(operation, ReadKey | DropKey) and operation.is_prefix
    full = key_patterns(patterns, identity.grants.namespace, operation.key)
    return covers_all(full, operation.key) if is_prefix else covers(full, operation.key)


def _may_put_key(identity: Identity, command: PutKey) -> bool:
    if not _covers_key(identity, identity.grants.keys, command):
        return False
    holders = filter(None, (command.acquire, command.release))
    return all(_may_use_lock_session(identity, holder) for holder in holders)


def _may_open_lock_session(identity: Identity, command: OpenLockSession) -> bool:
    if command.key:
        return _may_put_key(identity, PutKey(command.key, b"", acquire=command.id))
    return _may_use_lock_session(identity, command.id)


def _may_read_key(identity: Identity, operation: ReadKey | CheckKey) -> bool:
    return _covers_key(identity, identity.grants.keys + identity.grants.keys_read, operation)


# The tables of rules


@dataclass(frozen=True)
class Rule:
    # A verb phrase for "permission denied" messages. `{}` stands for the service or the key.
    action: str

    allows: Callable[[Identity, Any], bool]


_TRANSACT: Final = "run every operation in this transaction"
COMMAND_RULES: Final[dict[type[Command | Operation], Rule]] = {
    Register: Rule("register {}", _may_register_instance),
    RegisterChecked: Rule("register {}", _may_register_checked),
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
    OpenLockSession: Rule("create a lock session", _may_open_lock_session),
    CloseLockSession: Rule(
        "destroy this lock session", lambda who, command: _may_use_lock_session(who, command.id)
    ),
    Transact: Rule(_TRANSACT, lambda who, command: all(may(who, op) for op in command.operations)),
    AllOrNothing: Rule("group commands", lambda _who, _command: True),
    ReadKey: Rule(_TRANSACT, _may_read_key),
    CheckKey: Rule(_TRANSACT, _may_read_key),
    OnNode: Rule(_TRANSACT, _may_do_on_node),
    OnService: Rule(_TRANSACT, _may_do_on_node),
    OnCheck: Rule(_TRANSACT, _may_do_on_node),
}


# Writes without an identity

# The commands that the nodes write by themselves. They never need an identity.
_INTERNAL: Final = frozenset(get_args(InternalCommand))

# The commands that need no identity until authentication is enforced. Two kinds are included
# because they are checked elsewhere. A node checks for an admin before it writes a `TrustCommand`,
# and the catalog refuses a misplaced `ActFor` with a different error.
_OPEN_UNTIL_ENFORCED: Final = _INTERNAL.union(COMMAND_RULES, get_args(TrustCommand), [ActFor])


def needs_identity(commands: list[Command], *, is_enforced: bool) -> bool:
    """Return True if a registry with access control refuses the commands without an identity."""
    allowed_without_identity = _INTERNAL if is_enforced else _OPEN_UNTIL_ENFORCED
    are_all_allowed = allowed_without_identity.issuperset(map(type, commands))
    return not are_all_allowed


class OperationDenied(Denied):
    """A permission error that records the denied operation for the access log."""

    def __init__(self, operation: str, message: str) -> None:
        super().__init__(message)
        self.operation = operation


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
        quote = '"' if "'" in option else "'"
        fix = f"with {quote}waypost allow {identity.name} --add {option}{quote}"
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


def denied_read(identity: Identity, read: ReadKey) -> OperationDenied:
    """Build the error for a forbidden read of a key, or of all keys under a prefix."""
    what = f"read the {'keys under' if read.is_prefix else 'key'} {quoted_key(read.key)}"
    return _denied_key(identity, what, "--keys-read", read)


def _denied_key(
    identity: Identity, what: str, option: str, operation: ReadKey | PutKey | DropKey
) -> OperationDenied:
    namespace, _, _ = operation.key.partition("/")
    if namespace == identity.grants.namespace or identity.name in WITHOUT_TOKEN:
        return denied(identity, what, _key_option(option, operation))

    # Only a grant for all namespaces would do, which is rarely what an admin wants.
    return OperationDenied(
        what,
        f"The identity {identity.name!r} lacks permission to {what}, because its grants are for "
        "another namespace. Use an identity that 'waypost allow' has created in the key's one.",
    )


def _key_option(option: str, operation: ReadKey | PutKey | DropKey) -> str:
    """Return the option that grants exactly the keys of an operation."""
    _, _, name = operation.key.partition("/")

    # The client chooses the name, which must not become a wildcard or code in an admin's shell.
    is_plain = re.fullmatch(r"(\w[\w./:@=+,-]*)?", name) and len(name) <= _SHOWN_NAME_MAX
    if not is_plain:
        return f"{option} PREFIX"

    is_prefix = not isinstance(operation, PutKey) and operation.is_prefix
    pattern = f"{name}*" if is_prefix and not name.endswith("/") else name
    return f"{option} {shlex.quote(pattern)}"


def denied_command(identity: Identity, command: Command) -> OperationDenied:
    what = what_it_does(command)
    if isinstance(command, PutKey | DropKey) and not _covers_key(
        identity, identity.grants.keys, command
    ):
        return _denied_key(identity, what, "--keys", command)

    grants = identity.grants
    # The pattern "*" covers one namespace. Say so if a grant for all of them would be enough.
    wider = replace(grants, operate=(EVERYTHING,))
    if "*" in grants.operate and may(replace(identity, grants=wider), command):
        what += f", which needs a grant for other namespaces, such as --operate '{EVERYTHING}'"
    return denied(identity, what)


def what_it_does(command: Command) -> str:
    """Describe a command for an error message, for example "write the key 'a'"."""
    rule = COMMAND_RULES.get(type(command))
    mirrored = mirrored_services(command)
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
        names = [command.instance.service, *aliases_of(command.instance)]
    quoted = [repr(name[:_SHOWN_NAME_MAX]) for name in dict.fromkeys(names) if name]
    return " and ".join(quoted) or "a node"  # Commands for node checks have no service.
