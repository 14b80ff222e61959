"""Build the errors for operations that an identity is not allowed to perform.

An error says what was denied, and how an admin can grant it.
"""

import re
from typing import Final

from msgspec.structs import replace

from waypost._protocol.access.credentials import WITHOUT_TOKEN
from waypost._protocol.access.identities import EVERYTHING, Identity
from waypost._protocol.access.key_names import quoted_key
from waypost._protocol.access.trust_rules import rule_name_of
from waypost._protocol.native.commands import Command, DropKey, PutKey, Register, RegisterChecked
from waypost._server.catalog.permissions import COMMAND_RULES, aliases_of, may, mirrored_services
from waypost.errors import Denied
from waypost.model import ServiceName

NEEDS_TOKEN: Final = (
    "Get a token from 'waypost allow'. For Waypost clients, set $WAYPOST to the entire connection "
    "string that it prints. Over HTTP, send the header 'Authorization: Bearer TOKEN'."
)
_ADMIN_ACTION: Final = "perform this admin operation"
"""The description of a command that has no rule, and therefore requires an admin."""
_SHOWN_NAME_MAX: Final = 200
"""The number of characters of a client's service name that an error message shows."""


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
