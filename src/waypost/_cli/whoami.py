"""The ``waypost whoami`` command, which shows how the registry and the client see this process."""

from typing import Any, Final

import click
import msgspec

import waypost
from waypost._base.protocol.access.connection_string import is_static, parse_connection_string
from waypost._base.protocol.access.identities import OPERATOR, Whoami, grants_text
from waypost._base.protocol.access.trust_rules import rule_name_of
from waypost._base.protocol.native.wire import Inspect
from waypost._cli import output
from waypost._cli.client_commands import NAMESPACE_SOURCES, client_command, shown_server
from waypost._client.registry import core_of
from waypost.errors import Unavailable

# The value for which `expiry_text` returns "never". `Whoami` uses 0 for the same meaning.
_NEVER_EXPIRES: Final = -1


@click.command()
@client_command("get the identity")
async def whoami(registry: waypost.Registry) -> None:
    """Show the identity, permissions and default namespace that apply to this shell.

    If the registry refuses the token or is unreachable, the command still shows the local settings.

    \b
    Exit codes: 0 success, 3 registry unavailable, 4 token missing, expired or unknown.
    """
    core = core_of(registry)
    server = click.get_current_context().params["server"]

    caller = None
    error = None
    try:
        caller = msgspec.json.decode(await core.inspect(Inspect("whoami")), type=Whoami)
    except Unavailable as refusal:
        error = refusal

    namespace = core.namespace
    facts: dict[str, Any] = {
        "identity": None,
        "login": "operator" if caller and caller.identity == OPERATOR else _login_of(server),
        "trust_rule": None,
        "holder": None,
        "mode": None,
        "grants": None,
        "expires_in_ms": None,
        "namespace": namespace.name if namespace.is_known else None,
        "namespace_source": namespace.source,
        "registry": shown_server(server),
        "error": None if error is None else {"code": error.code, "message": error.message},
    }
    if caller is not None:
        facts.update(
            identity=caller.identity,
            trust_rule=rule_name_of(caller.identity),
            holder=caller.holder or None,
            mode=caller.mode,
            grants=msgspec.structs.asdict(caller.grants),
            expires_in_ms=caller.token_left_ms or None,
        )

    if output.is_for_people():
        output.print_table(("", facts["registry"]), _rows(facts, caller))
    else:
        output.print_json(facts)

    if error is not None:
        raise error


def _login_of(server: str) -> str:
    if is_static(server):
        return "none"
    registry = parse_connection_string(server)
    if registry.jwt_file:
        return "jwt"
    return "token" if registry.token else "none"


def _rows(facts: dict[str, Any], caller: Whoami | None) -> list[tuple[str, str]]:
    logins = {
        "operator": "the cluster secret or the node's socket",
        "jwt": f"a JWT, by the trust rule {facts['trust_rule']}" if caller else "a JWT",
        "token": "a token",
        "none": "no token",
    }
    login = logins[facts["login"]]

    if caller is None:
        rows = [("identity", "unknown"), ("login", login)]
    else:
        rows = [("identity", caller.identity or "anonymous"), ("login", login)]
        if caller.holder:
            rows.append(("token holder", caller.holder))
        permissions = grants_text(msgspec.structs.replace(caller.grants, namespace=""))
        if caller.mode == "open" or not caller.identity:
            permissions = f"not checked, because the authentication mode is {caller.mode}"
        rows.append(("permissions", permissions))
        if facts["login"] in ("token", "jwt"):
            left_ms = caller.token_left_ms or _NEVER_EXPIRES
            rows.append(("token expires", output.expiry_text(left_ms)))

    return [*rows, ("namespace", _namespace_text(facts["namespace"], facts["namespace_source"]))]


def _namespace_text(namespace: str | None, source: str) -> str:
    """Describe the default namespace, which is None if it is unknown and "" if there is none."""
    shown = "unknown" if namespace is None else (namespace or "none")

    # The identity is the last source that is tried, so this case means that nothing has set one.
    if not namespace and source == "identity":
        return shown
    return f"{shown} (from {NAMESPACE_SOURCES[source]})"
