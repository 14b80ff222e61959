"""Authorize commands, and describe the refused ones.

``missing_grants`` looks up a command's rule in ``COMMAND_RULES``. A rule returns the smallest
grants that the identity lacks, so a refusal always has its advice. A command without a rule
requires an admin. A rule depends only on the identity and the command, so it gives the same result
on every node.

The ``covers`` functions test whether the patterns of a grant match a name. If a command does not
name the services that it affects, the grant must contain ``EVERYTHING``.

An alias check mirrors the health of another instance, so it needs the right to see that service.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, get_args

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
from waypost._server.catalog.access.advice import (
    ADMIN,
    OWNER,
    Field,
    Grant,
    Missing,
    OperationDenied,
    denied,
    service_grant,
)
from waypost._server.catalog.access.grants import may_change, may_operate, may_see
from waypost._server.catalog.access.session_ids import (
    LEASE_PREFIX,
    LOCK_SESSION_PREFIX,
    owns_lock_session,
    service_of_lease,
    session_of,
)
from waypost.model import (
    AT_SITE,
    NACOS_ALIAS_KEY,
    Instance,
    ServiceName,
    namespace_of,
    written_name,
)

# The metadata keys whose values are comma-separated aliases for an instance's service name.
_ALIAS_KEYS: Final = frozenset(("eureka.vipAddress", "eureka.secureVipAddress", NACOS_ALIAS_KEY))

# The description of a command that has no rule, and therefore requires an admin.
_ADMIN_ACTION: Final = "perform this admin operation"

# The number of characters of a client's service name that an error message shows.
_SHOWN_NAME_MAX: Final = 200

_ANY_SERVICE: Final = Grant("register")


# Entry points


def may(identity: Identity, command: Command | Operation) -> bool:
    return not missing_grants(identity, command)


def missing_grants(identity: Identity, command: Command | Operation) -> Missing:
    """Return the grants that an identity lacks for a command, or nothing if it may run it."""
    if identity.grants.admin:
        return ()
    rule = COMMAND_RULES.get(type(command))
    return (ADMIN,) if rule is None else rule.missing(identity, command)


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


def _to_register(identity: Identity, service: ServiceName) -> Missing:
    return () if may_register(identity.grants, service) else (service_grant("register", service),)


def _to_change(identity: Identity, service: ServiceName) -> Missing:
    if may_change(identity.grants, service):
        return ()
    return (service_grant("register", service)._replace(or_operate=True),)


def _to_register_instance(identity: Identity, command: Register) -> Missing:
    instance = command.instance
    missing = _to_register(identity, instance.service)
    if not _ALIAS_KEYS.isdisjoint(instance.meta):
        aliases = aliases_of(instance)
        missing += tuple(grant for alias in aliases for grant in _to_register(identity, alias))
    return missing + _to_register_in_session(identity, command.session)


def _to_register_checked(identity: Identity, command: RegisterChecked) -> Missing:
    return _to_register_instance(identity, command.register) + _to_see_mirrored(identity, command)


def _to_record_run(identity: Identity, command: RecordRun) -> Missing:
    missing = _to_register(identity, command.service)
    return missing + _to_register_in_session(identity, command.session)


def _to_change_service(identity: Identity, command: ServiceCommand) -> Missing:
    return _to_change(identity, command.service)


def _to_operate_service(identity: Identity, command: ServiceCommand | SetMutualTls) -> Missing:
    service = command.service
    return () if may_operate(identity, service) else (service_grant("operate", service),)


def _to_operate_namespace(identity: Identity, namespace: str) -> Missing:
    if covers_namespace(identity.grants.operate, namespace):
        return ()
    return (Grant("operate", f"{namespace}/" if namespace else "", is_prefix=True),)


def _to_override(identity: Identity, command: Override) -> Missing:
    """Return the grants that are missing to set the values. Metadata needs the one to register."""
    meta = command.values.meta
    if not meta:
        return _to_change(identity, command.service)
    # The alias keys can publish the instance under another name. That name also depends on the
    # provider's metadata, which the command does not contain, so the grant must cover all services.
    return _to_register(identity, command.service if _ALIAS_KEYS.isdisjoint(meta) else "")


def _to_drain_host(identity: Identity, command: DrainHost) -> Missing:
    """Return the grant that is missing to operate all services that a host's drain applies to.

    The grant to register is not enough. With it, one instance could make the later instances at
    its host start drained, or could end an operator's drain.
    """
    service = command.service
    if command.namespace and not service:
        return _to_operate_namespace(identity, command.namespace)
    return () if may_operate(identity, service) else (service_grant("operate", service),)


def may_declare(grants: Grants, key: EntryKey) -> bool:
    """Return True if the grants allow changing or pruning an entry of a configuration."""
    kind, name = key
    return grants.admin or (kind in NAMED_KINDS and covers_service(grants.operate, name))


def _to_apply(identity: Identity, command: Apply) -> Missing:
    # The catalog prunes only the entries that the identity may declare.
    grants = identity.grants
    missing = tuple(
        Grant("operate", name) if kind in NAMED_KINDS else ADMIN
        for kind, name in command.entries()
        if not may_declare(grants, (kind, name))
    )
    return missing or (() if grants.operate else (Grant("operate"),))


def aliases_of(instance: Instance) -> list[str]:
    """Return the other service names under which an instance's metadata publishes it."""
    texts = [instance.meta.get(key, "") for key in sorted(_ALIAS_KEYS)]
    # Eureka clients compare aliases in uppercase, where "ß" equals "ss", so normalize the case via
    # uppercase. An alias may have a namespace.
    aliases = ",".join(texts).upper().lower().split(",")
    names = [written_name(alias.strip()) for alias in aliases]
    return list(filter(None, names))


# Sessions


def _to_use_session(identity: Identity, session: str) -> Missing:
    """Return the grants that are missing to use a session.

    Normally, the identity must own the session. A lease session, which keeps a single instance
    alive, may be used by any identity that may register the instance's service.
    """
    if session.startswith(LEASE_PREFIX):
        return _to_register(identity, service_of_lease(session))
    if session.startswith(LOCK_SESSION_PREFIX):
        return _to_use_lock_session(identity, session.removeprefix(LOCK_SESSION_PREFIX))
    if not session.startswith(session_of(identity.name, "")):
        return (OWNER,)
    # Clients without a token share one identity, which needs a grant to register to use sessions.
    is_allowed = identity.name not in WITHOUT_TOKEN or identity.grants.register
    return () if is_allowed else (_ANY_SERVICE,)


def _to_register_in_session(identity: Identity, session: str) -> Missing:
    """Return what a session needs beyond the grant to register, which the caller checks."""
    missing = _to_use_session(identity, session) if session else ()
    return () if missing == (_ANY_SERVICE,) else missing


def _to_end_session(identity: Identity, command: Detach) -> Missing:
    """Return the grants that are missing to end a session.

    An identity that may remove an instance may also end that instance's lease session.
    """
    service = service_of_lease(command.session)
    return _to_change(identity, service) if service else _to_use_session(identity, command.session)


def _to_end_login(identity: Identity, command: EndLogin | LogOut) -> Missing:
    return () if identity.name == command.name else (OWNER,)


def _to_obtain_token(identity: Identity, command: ObtainToken) -> Missing:
    if command.holder != identity.name:
        return (ADMIN,)
    return () if command.name in identity.grants.deploy else (Grant("deploy", command.name),)


# Checks and nodes


def _to_set_check(identity: Identity, command: PutCheck | DropCheck | ReportCheck) -> Missing:
    if command.service:
        missing = _to_change(identity, command.service)
    else:
        missing = _to_change_node(identity, command.node)
    return missing + _to_see_mirrored(identity, command)


def _to_be_agent(identity: Identity, node: NodeName) -> Missing:
    return () if covers(identity.grants.agent, node) else (Grant("agent", node),)


def _to_change_node(identity: Identity, node: NodeName) -> Missing:
    # A change to a node affects every service on it. It therefore needs a grant for all services,
    # unless the identity is that node's agent.
    return () if EVERYTHING in identity.grants.operate else _to_be_agent(identity, node)


def _to_see_mirrored(identity: Identity, command: Command) -> Missing:
    hidden = (name for name in mirrored_services(command) if not may_see(identity.grants, name))
    return tuple(service_grant("resolve", name) for name in hidden)


def mirrored_services(command: Command) -> list[ServiceName]:
    """Return the services whose health the command's alias checks would reveal."""
    if not isinstance(command, PutCheck | RegisterChecked):
        return []
    checks = (command.check,) if isinstance(command, PutCheck) else command.checks
    return [alias_target(check)[0] for check in checks if check.kind == "alias"]


def _to_do_on_node(identity: Identity, operation: OnNode | OnService | OnCheck) -> Missing:
    """Return the grant that is missing for a node, service or check operation in a transaction.

    These operations can affect any service on a node, so the identity needs a grant for all
    services. Reading a check requires the "operate" grant, because a check's target and output may
    contain passwords.
    """
    grants = identity.grants
    is_plain_read = operation.verb == "get" and not isinstance(operation, OnCheck)
    if EVERYTHING in (grants.lookups if is_plain_read else grants.operate):
        return ()
    return (service_grant("resolve" if is_plain_read else "operate", ""),)


# Keys


def _to_use_lock_session(identity: Identity, lock_session_id: str) -> Missing:
    """Return the grant that is missing to use a lock session.

    Its owner needs a grant for any key of its namespace, and other identities for all of them.
    """
    # A lock session id has a namespace in the same form as a key, so the key functions accept it.
    keys = key_patterns(identity.grants.keys, identity.grants.namespace, lock_session_id)
    namespace_prefix = full_key("", namespace_of(lock_session_id))
    if covers_all(keys, namespace_prefix):
        return ()
    if not owns_lock_session(identity.name, lock_session_id):
        return (Grant("keys", namespace_prefix, is_prefix=True),)
    return () if keys else (Grant("keys", namespace_prefix),)


def _to_use_key(identity: Identity, operation: KeyOperation) -> Missing:
    grants = identity.grants
    is_read = isinstance(operation, ReadKey | CheckKey)
    is_prefix = isinstance(operation, ReadKey | DropKey) and operation.is_prefix
    patterns = grants.keys + grants.keys_read if is_read else grants.keys
    full = key_patterns(patterns, grants.namespace, operation.key)
    if covers_all(full, operation.key) if is_prefix else covers(full, operation.key):
        return ()

    field: Field = "keys_read" if is_read else "keys"
    return (Grant(field, operation.key, is_prefix),)


def _to_put_key(identity: Identity, command: PutKey) -> Missing:
    missing = _to_use_key(identity, command)
    for holder in filter(None, (command.acquire, command.release)):
        missing += _to_use_lock_session(identity, holder)
    return missing


def _to_open_lock_session(identity: Identity, command: OpenLockSession) -> Missing:
    if command.key:
        return _to_put_key(identity, PutKey(command.key, b"", acquire=command.id))
    return _to_use_lock_session(identity, command.id)


def _to_run_all(identity: Identity, commands: Sequence[Command | Operation]) -> Missing:
    return tuple(grant for command in commands for grant in missing_grants(identity, command))


# The tables of rules


@dataclass(frozen=True)
class Rule:
    # A verb phrase for "permission denied" messages. `{}` stands for the service or the key.
    action: str

    # A function that returns the grants that an identity lacks for the command.
    missing: Callable[[Identity, Any], Missing]


_TRANSACT: Final = "run every operation in this transaction"
COMMAND_RULES: Final[dict[type[Command | Operation], Rule]] = {
    Register: Rule("register {}", _to_register_instance),
    RegisterChecked: Rule("register {}", _to_register_checked),
    Deregister: Rule("deregister instances of {}", _to_change_service),
    SetHealth: Rule("change the health of {}", _to_change_service),
    Override: Rule("override the weight, state or metadata of {}", _to_override),
    DrainHost: Rule("drain this host for these services, or undo that", _to_drain_host),
    SetRouting: Rule("change the split or the rollout of {}", _to_operate_service),
    SetMutualTls: Rule("start or end the enforcement of mutual TLS for {}", _to_operate_service),
    RecordRun: Rule("record the runs of {}", _to_record_run),
    Apply: Rule("apply this configuration", _to_apply),
    Attach: Rule(
        "open or renew this session", lambda who, command: _to_use_session(who, command.session)
    ),
    Detach: Rule("end this session", _to_end_session),
    PutCheck: Rule("set the health checks of {}", _to_set_check),
    DropCheck: Rule("remove the health checks of {}", _to_set_check),
    ReportCheck: Rule("report check results for {}", _to_set_check),
    PutNode: Rule("register a node", lambda who, put: _to_change_node(who, put.entry.name)),
    DropNode: Rule("deregister a node", lambda who, drop: _to_change_node(who, drop.node)),
    RemoveMachine: Rule("remove a machine", lambda who, drop: _to_be_agent(who, drop.node)),
    FireEvent: Rule(
        "fire an event", lambda who, event: _to_operate_namespace(who, namespace_of(event.name))
    ),
    EndLogin: Rule("end this login", _to_end_login),
    LogOut: Rule("end this login", _to_end_login),
    ObtainToken: Rule("obtain this token", _to_obtain_token),
    PutKey: Rule("write {}", _to_put_key),
    DropKey: Rule("delete {}", _to_use_key),
    OpenLockSession: Rule("create a lock session", _to_open_lock_session),
    CloseLockSession: Rule(
        "destroy this lock session", lambda who, command: _to_use_lock_session(who, command.id)
    ),
    Transact: Rule(_TRANSACT, lambda who, command: _to_run_all(who, command.operations)),
    AllOrNothing: Rule("group commands", lambda _who, _command: ()),
    ReadKey: Rule(_TRANSACT, _to_use_key),
    CheckKey: Rule(_TRANSACT, _to_use_key),
    OnNode: Rule(_TRANSACT, _to_do_on_node),
    OnService: Rule(_TRANSACT, _to_do_on_node),
    OnCheck: Rule(_TRANSACT, _to_do_on_node),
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


# Refusals


def denied_lookup(identity: Identity, service: ServiceName, source: str) -> OperationDenied:
    """Build the error for a forbidden lookup or watch. An empty name means all services."""
    service = service.partition(AT_SITE)[0]  # A grant covers a service at every site.
    what = f"resolve {service[:_SHOWN_NAME_MAX]!r}" if service else "resolve all services"
    return denied(identity, what, [service_grant("resolve", service)], source)


def denied_read(identity: Identity, read: ReadKey, source: str) -> OperationDenied:
    """Build the error for a forbidden read of a key, or of all keys under a prefix."""
    what = f"read the {'keys under' if read.is_prefix else 'key'} {quoted_key(read.key)}"
    return denied(identity, what, missing_grants(identity, read), source)


def denied_write(identity: Identity, commands: Sequence[Command], source: str) -> OperationDenied:
    """Build the error for a forbidden write, with the grants that any of its commands lacks."""
    first = next(command for command in commands if not may(identity, command))
    return denied(identity, _what_it_does(first), _to_run_all(identity, commands), source)


def _what_it_does(command: Command) -> str:
    """Describe a command for an error message, for example "write the key 'a'"."""
    if isinstance(command, OpenLockSession | PutKey) and command.key:
        is_lock = isinstance(command, OpenLockSession) or command.acquire
        if is_lock:
            return f"take the lock on the key {quoted_key(command.key)}"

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
