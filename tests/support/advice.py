"""Follow the advice in a refusal, as an admin would."""

import re
import shlex

from msgspec.structs import asdict

from waypost._base.protocol.access.identities import Grants, validate_identity
from waypost._cli.allow import allow

_COMMAND = re.compile(r"""(['"])waypost allow (.+?)\1""")


def followed(message: str, name: str, grants: Grants) -> Grants | None:
    """Return the grants that the last command in a message gives, or None if it has no command.

    The command goes through the parser of ``waypost allow``. Without ``--add``, the result is the
    grants of the new identity.
    """
    commands = _COMMAND.findall(message)
    if not commands:
        return None

    options = allow.make_context("allow", shlex.split(commands[-1][1])).params
    assert options["name"] == (name if options["add"] else "NAME")
    fields = asdict(grants if options["add"] else Grants(namespace=options["namespace"]))
    for field, before in fields.items():
        if isinstance(before, tuple):
            fields[field] += options[field]
        elif isinstance(before, bool):
            fields[field] |= options[field]
    return validate_identity(name, Grants(**fields))
