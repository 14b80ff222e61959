"""Validate the commands of a native write, and convert them to the form that the log stores."""

from collections.abc import Callable

from msgspec.structs import replace

from waypost._base.protocol.check_validation import validate_checks
from waypost._base.protocol.field_limits import validate_fields
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native.commands import (
    CheckCommand,
    ClientCommand,
    Deregister,
    DrainHost,
    DropCheck,
    DropNode,
    Override,
    PutCheck,
    PutNode,
    RecordRun,
    Register,
    RegisterChecked,
    ReportCheck,
    ServiceCommand,
    SetHealth,
    SetRouting,
    cost_of,
)
from waypost._server.api.native.session import ConnectionSession
from waypost._server.features.checks.operations import validate_check_command
from waypost._server.features.overrides import validate_host_drain, validate_override
from waypost._server.features.rollouts.routing import validate_split
from waypost._server.registry.node import Node
from waypost._server.registry.operations.registrations import prepare_takeover
from waypost.errors import Invalid
from waypost.model import validate_instance, validate_instance_id, validate_service, validate_why
from waypost.model._limits import COMMANDS_PER_WRITE_MAX, TEXT_CHARS_MAX

ChecksFrom = Callable[[tuple[Check, ...]], tuple[Check, ...]]


def prepare_commands(
    commands: list[ClientCommand],
    node: Node,
    session: ConnectionSession,
    checks_from: ChecksFrom,
) -> bool:
    """Validate the commands and convert them in place to the form stored in the log.

    ``checks_from`` authorizes the client's checks, and records its address in them.

    Return True if all commands are deregistrations, which the node admits under a separate rule.
    This is determined here to save a second pass over the commands.
    """
    # A single command skips this limit. Its own validation gives a better error, which names the
    # field that is too large.
    if len(commands) != 1:
        cost = sum(map(cost_of, commands))
        if not 0 < cost <= COMMANDS_PER_WRITE_MAX:
            raise Invalid(
                f"The write has {cost} commands and check definitions. Send 1 to "
                f"{COMMANDS_PER_WRITE_MAX} per frame.",
                field="commands",
            )

    is_only_deregistering = True
    catalog = node.catalog
    for index, command in enumerate(commands):
        if not isinstance(command, Deregister):
            is_only_deregistering = False

        if isinstance(command, Register):
            commands[index] = prepare_takeover(catalog, _registration(command, session))
            continue  # ``_registration`` has validated all fields.

        if isinstance(command, RegisterChecked):
            validate_checks(command.checks)
            checks = checks_from(command.checks)
            checked = RegisterChecked(_registration(command.register, session), checks)
            commands[index] = prepare_takeover(catalog, checked)
        elif isinstance(command, CheckCommand):
            validate_check_command(command)
            commands[index] = _check_command(command, checks_from)
        elif isinstance(command, DrainHost):
            commands[index] = validate_host_drain(command)
        elif isinstance(command, RecordRun):
            commands[index] = _recorded_run(command, session)
        else:
            canonical = _with_canonical_service(command)
            commands[index] = canonical
            _validate(canonical, node, session)

        validate_fields(commands[index])

    return is_only_deregistering


def _validate(command: ServiceCommand, node: Node, session: ConnectionSession) -> None:
    """Apply the rules that a command has in addition to the size limits of its fields."""
    if isinstance(command, Deregister | SetHealth):
        validate_instance_id(command.id)
    if isinstance(command, Deregister) and command.crash:
        validate_why(command.crash)
    if isinstance(command, SetHealth) and command.cause:
        raise _reserved_cause()
    if isinstance(command, SetRouting):
        validate_split(command)
    if isinstance(command, Override):
        # A validation error can reveal the instance's metadata, so check the grant first.
        if session.principal is not None:
            session.principal.require([command])
        validate_override(node.catalog, command)


def _reserved_cause() -> Invalid:
    return Invalid("Only the registry sets the cause. Leave it empty.", field="cause")


def _registration(command: Register, session: ConnectionSession) -> Register:
    """Validate a registration and return it with its canonical service name and session id."""
    instance = validate_instance(command.instance)
    if command.why:
        validate_why(command.why)
    if command.cause:
        raise _reserved_cause()

    session_id = _session_id(command.session, session)
    if instance is command.instance and session_id is command.session:
        return command  # Nothing has changed, so no copy is needed.
    return Register(instance, session_id, command.health, command.why)


def _recorded_run(command: RecordRun, session: ConnectionSession) -> RecordRun:
    """Validate a program's run, and return it with its canonical name and session id."""
    validate_instance_id(command.id)
    for field in "host", "version", "failure":
        text: str = getattr(command, field)
        if len(text) > TEXT_CHARS_MAX or not text.isprintable():
            message = f"The {field} is invalid. Use at most {TEXT_CHARS_MAX} printable characters."
            raise Invalid(message, field=field)
    return replace(_with_canonical_service(command), session=_session_id(command.session, session))


def _session_id(name: str, session: ConnectionSession) -> str:
    """Return the catalog's id for the session name in a command, or "" if the name is empty.

    Raise an error unless that session is attached to this connection, or is being attached.
    """
    if session.principal is None:
        session_id = name  # The sessions of anonymous clients are stored under their names.
    elif session.id and name == session.name:
        session_id = session.id  # This usual case saves computing the id again.
    else:
        session_id = session.id_of(name)

    if session_id and session_id not in (session.id, session.attaching):
        if session.refusal is not None:  # Report why the ATTACH request failed.
            raise session.refusal.with_traceback(None)
        raise Invalid(
            "The session is not attached to this connection. Attach it first.", field="session"
        )
    return session_id


def _check_command(command: CheckCommand, checks_from: ChecksFrom) -> CheckCommand:
    """Return a check command with its service name normalized.

    If the command adds a check, also record the client's address in the check.
    """
    if isinstance(command, PutCheck):
        (check,) = checks_from((command.check,))
        command = replace(command, check=check)
    if isinstance(command, ReportCheck):
        # Only the registry can observe a silence or a timeout.
        command = replace(command, is_silent=False, has_timed_out=False, is_answered=True)

    if isinstance(command, PutNode | DropNode) or not command.service:
        return command
    return _with_canonical_service(command)


def _with_canonical_service[
    Command: ServiceCommand | PutCheck | DropCheck | ReportCheck | RecordRun
](command: Command) -> Command:
    service = validate_service(command.service)
    if service == command.service:
        return command
    return replace(command, service=service)
