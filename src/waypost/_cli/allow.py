"""The access control commands: ``waypost allow``, ``rotate`` and ``revoke``.

Tokens are generated locally and printed once. The registry receives only their hashes, so a token
cannot be retrieved later.
"""

import functools
import secrets
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Self

import click
import msgspec

from waypost._base.os.terminal import warn
from waypost._base.protocol.access.connection_string import connection_text, parse_connection_string
from waypost._base.protocol.access.credentials import SECRET_BYTES, WITHOUT_TOKEN, validate_token
from waypost._base.protocol.access.identities import (
    Grants,
    find_list,
    grants_text,
    sha256_of,
    token_of,
    validate_identity_name,
)
from waypost._base.protocol.native.admin_wire import AccessRequest, AccessState, IdentityView
from waypost._base.user_files import read_user_file
from waypost._cli import output
from waypost._cli.client_commands import run
from waypost._cli.options import (
    anyway_option,
    duration,
    is_json_chosen,
    json_option,
    server_option,
    with_options,
)
from waypost._cli.output import echo
from waypost._cli.secret_output import deliver, make_private, output_option
from waypost._client.admin import Target, connected, request_access
from waypost._client.settings.variables import NO_NAMESPACE
from waypost.errors import Rejected, Unauthenticated, Unavailable, WaypostError

MODES: Final = {
    "open": "open (any client can read and change everything)",
    "mixed": "mixed (nodes authenticate each other, but clients do not need a token yet)",
    "enforced": "enforced (every client needs a token)",
}

# The metavar and the help text for each field of `Grants` that lists names.
_GRANT_OPTIONS: Final = {
    "calls": ("SERVICE", "Allow calling this service, which includes resolving it."),
    "register": (
        "SERVICE",
        "Allow registering this service. A pattern such as 'test-*' matches by prefix.",
    ),
    "resolve": (
        "SERVICE",
        "Allow resolving this service. '*' covers the identity's namespace, and '*/*' all.",
    ),
    "operate": (
        "SERVICE",
        (
            "Allow draining and removing any instance of this service, splitting its traffic, and "
            "changing its call settings, including the TLS name that callers verify."
        ),
    ),
    "keys": ("KEY", "Allow reading, writing and locking this key, or a prefix such as 'ci/'."),
    "keys_read": ("KEY", "Allow reading this key or prefix."),
    "agent": ("MACHINE", "Allow running 'waypost agent' for the machine with this name."),
    "nomad": ("MACHINE", "Allow removing the services that Nomad registered on this machine."),
}


def grant_options(command: Callable[..., int | None]) -> Callable[..., int | None]:
    """Add the options that list names and ``--namespace``, and pass their values as ``grants``."""

    @functools.wraps(command)
    def with_grants(namespace: str, **options: Any) -> int | None:
        patterns = {field: options.pop(field) for field in _GRANT_OPTIONS}
        grants = Grants(
            namespace="" if namespace == NO_NAMESPACE else namespace.lower(), **patterns
        )

        _refuse_lists(grants)
        return command(grants=grants, **options)

    # Apply the options as decorators would. The help lists the last one first, hence reversed().
    click.option(
        "--namespace",
        default="",
        metavar="NAME",
        help="The default namespace of the clients, or / for none. It also applies to the services "
        "and keys in the other options.",
    )(with_grants)

    for field, (metavar, text) in reversed(_GRANT_OPTIONS.items()):
        flag = f"--{field.replace('_', '-')}"
        click.option(flag, multiple=True, metavar=metavar, help=text)(with_grants)
    return with_grants


def require_namespace_option(replaced: Grants) -> None:
    """Raise ``Rejected`` if a forgotten ``--namespace`` would move grants out of a namespace."""
    if replaced.namespace and not click.get_current_context().params["namespace"]:
        raise Rejected(
            f"The current grants apply to a namespace. Add '--namespace {replaced.namespace}' to "
            "keep it, or '--namespace /' for the services that have no namespace."
        )


def _refuse_lists(grants: Grants) -> None:
    """Reject ``--resolve a,b`` as a node would, but with the fix for a command line."""
    if found := find_list(grants):
        option, name = found
        repeated = " ".join(f"--{option} {part.strip()}" for part in name.split(",") if part)
        raise click.UsageError(
            f"--{option} takes one name, but got {name!r}. Repeat the option: {repeated}."
        )


_token_options = with_options(
    click.option(
        "--token-file",
        type=click.Path(exists=True, dir_okay=False, path_type=Path),
        metavar="FILE",
        help="Use the token in FILE instead of generating one. You can create a suitable token "
        "with 'openssl rand -hex 32'.",
    ),
    output_option,
    click.option(
        "--token-only",
        is_flag=True,
        help="Output only the token instead of a connection string, for HTTP and Consul clients.",
    ),
)


class _Token(msgspec.Struct, frozen=True):
    """A token, and how the user wants to receive it."""

    text: str = ""  # The token itself, or "" for a special identity such as "anyone".
    is_generated: bool = False  # False if the user has passed the token with `--token-file`.
    file: Path | None = None  # The value of `--output`.
    is_bare: bool = False  # Whether the user has given `--token-only`.

    def __repr__(self) -> str:
        return "_Token(...)"  # The text is a secret.

    @classmethod
    def from_options(cls, token_file: Path | None, file: Path | None, token_only: bool) -> Self:
        if token_file is None:
            text = token_of(secrets.token_bytes(SECRET_BYTES))
        else:
            text = read_user_file(token_file).strip()
            validate_token(text)
        return cls(text, is_generated=token_file is None, file=file, is_bare=token_only)

    def deliver(self, name: str, server: str, state: AccessState) -> None:
        """Output the bare token, or else its connection string as a variable assignment.

        Pipes and files get the same format as terminals, so it works as an environment file.
        """
        if self.is_bare:
            deliver(self.text, self.file, {"name": name, "token": self.text})
            return

        namespaces = {view.name: view.grants.namespace for view in state.identities}
        text = connection_string_for(self.text, server, state, namespaces.get(name, ""))
        deliver(f"WAYPOST={text}", self.file, {"name": name, "waypost": text})


@click.command()
@click.argument("name")
@grant_options
@click.option(
    "--deploy",
    multiple=True,
    metavar="IDENTITY",
    help="Allow obtaining tokens of this program's identity, for a machine without a node.",
)
@click.option(
    "--no-register",
    is_flag=True,
    help="Do not allow registering the service NAME, as for a job or a gateway.",
)
@click.option(
    "--viewer",
    is_flag=True,
    help="Grant read-only access to all services, the cluster and the audit log, but not to keys "
    "or backups. With --namespace, it covers only that namespace.",
)
@click.option(
    "--admin", is_flag=True, help="Grant all permissions, including managing other identities."
)
@click.option(
    "--expires",
    type=duration,
    metavar="TIME",
    help="Expire the token after this duration, such as 720h. With --replace, an existing token "
    "gets this lifetime from now on, but only if it was issued with a different lifetime.",
)
@click.option(
    "--add", is_flag=True, help="Add permissions to an existing identity, which keeps its token."
)
@click.option(
    "--replace", is_flag=True, help="Replace the permissions or the expiry of an existing identity."
)
@_token_options
@anyway_option
@server_option
@json_option
def allow(
    name: str,
    grants: Grants,
    deploy: tuple[str, ...],
    no_register: bool,
    viewer: bool,
    admin: bool,
    expires: float | None,
    add: bool,
    replace: bool,
    anyway: bool,
    server: str,
    **token_options: Any,
) -> int | None:
    """Create the identity NAME and print its connection string, for use in $WAYPOST.

    \b
        waypost allow orders --calls prices                # a service that calls another
        waypost allow prices --register prices             # a service that calls none
        waypost allow report --calls orders --no-register  # a program that only calls
        waypost allow orders --add --calls stock           # later, without a restart

    The identity gets the permissions that you list. With --calls, it can also register the service
    NAME. If you list none, it can register NAME and resolve every service of its namespace.

    The token is shown only once. Running the command again with the same options changes nothing.
    It exits with 4 if the file for --output is missing, because a generated token cannot be
    retrieved.

    Three names are special: 'anyone' applies to all clients without a token, 'local' to clients
    without a token on the node's machine, and 'dns' to DNS clients.
    """
    validate_identity_name(name)
    if expires is not None and not round(expires * 1000):
        raise click.UsageError("--expires must be at least 1ms. Omit it for a permanent token.")

    grants = _combined(grants, Grants(admin=admin, viewer=viewer, deploy=deploy))
    _refuse_lists(grants)
    if add:
        if grants == Grants():
            raise click.UsageError("--add needs a permission. Pass one, such as --calls SERVICE.")
        return run(_add(server, name, grants), f"change the identity {name}", server)

    grants = _with_default_grants(grants, name, no_register=no_register)
    token = _Token() if name in WITHOUT_TOKEN else _Token.from_options(**token_options)
    sha256 = sha256_of(token.text) if token.text else b""
    lifetime_ms = round((expires or 0) * 1000)  # With 0, the token never expires.
    request = AccessRequest(
        "allow", name, grants=grants, sha256=sha256, ms=lifetime_ms, replaces=replace, anyway=anyway
    )
    verb = "change" if replace else "create"
    return run(_allow(server, request, token), f"{verb} the identity {name}", server)


@click.command("identities")
@server_option
@json_option
def list_identities(server: str) -> int | None:
    """List the identities and their grants."""
    return run(_list(server), "list the identities", server)


@click.command()
@click.argument("name")
@click.option(
    "--old",
    type=duration,
    default="24h",
    show_default=True,
    metavar="TIME",
    help="How long the previous tokens remain valid.",
)
@_token_options
@anyway_option
@server_option
@json_option
def rotate(name: str, old: float, anyway: bool, server: str, **token_options: Any) -> int | None:
    """Issue and print a new token for the identity NAME. Its instances stay registered.

    If the identity has a lifetime from 'waypost allow --expires', the new token gets that lifetime
    from now on.

    Machines hold their own tokens for the programs that they run. Those tokens stay valid, unless
    you pass '--old 0s'. That option also invalidates the tokens of other identities that NAME has
    obtained with its --deploy grant.
    """
    if token_options["file"] is None:
        make_private(sys.stdout)

    token = _Token.from_options(**token_options)
    request = AccessRequest(
        "rotate", name, sha256=sha256_of(token.text), ms=round(old * 1000), anyway=anyway
    )
    return run(_rotate(server, request, token), f"rotate the token of {name}", server)


@click.command()
@click.argument("name")
@click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")
@server_option
@json_option
def revoke(name: str, yes: bool, server: str) -> int | None:
    """Revoke the identity NAME, disconnect its clients and deregister their instances."""
    return run(_revoke(server, name, confirm=not yes), f"revoke {name}", server)


def _with_default_grants(grants: Grants, name: str, *, no_register: bool) -> Grants:
    """Add the permissions that the identity ``name`` gets without an option for them."""
    own_service = () if no_register or name in WITHOUT_TOKEN else (name,)
    if grants.calls:
        return _combined(grants, Grants(register=own_service))

    lists_no_permission = grants == Grants(namespace=grants.namespace)
    if lists_no_permission:
        return msgspec.structs.replace(grants, register=own_service, resolve=("*",))
    return grants


def _combined(grants: Grants, more: Grants) -> Grants:
    """Return the permissions of both arguments, in the namespace of the first."""
    fields = (*_GRANT_OPTIONS, "deploy")
    patterns = {field: getattr(grants, field) + getattr(more, field) for field in fields}
    return msgspec.structs.replace(
        grants, admin=grants.admin or more.admin, viewer=grants.viewer or more.viewer, **patterns
    )


async def _find(server: Target, name: str) -> IdentityView | None:
    state = await request_access(server, AccessRequest("list", name))
    return state.identities[0] if state.identities else None


async def _add(server: str, name: str, more: Grants) -> None:
    """Add permissions to an existing identity, unless someone else changes it meanwhile."""
    async with connected(server) as node:
        existing = await _find(node, name)
        if existing is None:
            raise Rejected(
                f"The identity {name!r} does not exist. To create it, omit --add and list all of "
                "its permissions."
            )

        before = existing.grants
        grants = _combined(before, more)
        request = AccessRequest("allow", name, grants, replaces=True, previous=before)
        state = await request_access(node, request)

    if state.warning:
        warn(state.warning)

    has_changed = bool(state.outcome)  # For this request, the outcome is 0 if nothing changed.
    output.print_event(
        f"Identity {name} may {grants_text(state.identities[0].grants)}. Its tokens are unchanged.",
        "allowed" if has_changed else "unchanged",
        name=name,
    )


async def _allow(server: str, request: AccessRequest, token: _Token) -> None:
    """Create or change an identity, and deliver its token if the user needs it."""
    name = request.name
    async with connected(server) as node:
        existing = await _find(node, name)
        if existing and request.replaces:
            require_namespace_option(existing.grants)

        # Clients may be using the identity's tokens, so a generated one must not replace them.
        keeps_tokens = existing is not None and token.is_generated
        if keeps_tokens:
            request = msgspec.structs.replace(request, sha256=b"")
            if token.file and not token.file.exists():
                raise Rejected(
                    "The identity already exists, and its token cannot be retrieved. Run 'waypost "
                    f"rotate {name} --output {token.file}' for a new one."
                )

        # A user who supplied the token has it already, so output it only on request.
        is_wanted = token.is_generated or token.file is not None or token.is_bare
        delivers_token = is_wanted and not keeps_tokens
        if delivers_token and token.file is None:
            make_private(sys.stdout)

        state = await request_access(node, request)

    if state.warning:
        warn(state.warning)
    if existing and state.identities and _has_lost_expiry(existing, state.identities[0]):
        warn(f"Identity {name} no longer expires. To change that, add --expires.")

    if delivers_token:
        token.deliver(name, server, state)
        if token.file and output.is_for_people():
            echo(f"Identity {name} may {grants_text(request.grants)}.")
    elif keeps_tokens:
        _report_kept_tokens(server, request, state, token.file)
    elif token.text:  # The user has supplied it, so a placeholder will do.
        example = connection_string_for("TOKEN", server, state, request.grants.namespace)
        _report(server, request, state, f" Its clients connect with WAYPOST={example}")
    else:
        _report(server, request, state)


def _has_lost_expiry(before: IdentityView, after: IdentityView) -> bool:
    """Return True if a change has replaced an expiring token with a permanent one."""
    had_expiry = before.ends_in_ms > 0 or before.is_expired
    never_expires = after.ends_in_ms < 0  # The registry sends -1 for "never".
    return had_expiry and never_expires


def _report(server: str, request: AccessRequest, state: AccessState, hint: str = "") -> None:
    """Print the result of ``waypost allow`` if it has no token to deliver."""
    event = "allowed" if state.outcome else "unchanged"  # The outcome is 0 if nothing changed.
    registry = connection_string_for("", server, state, request.grants.namespace)
    text = f"Identity {request.name} is {event}.{hint}"
    output.print_event(text, event, name=request.name, registry=registry)


def _report_kept_tokens(
    server: str, request: AccessRequest, state: AccessState, file: Path | None
) -> None:
    # --expires may have changed when the tokens expire, so "unchanged" could be wrong.
    tokens = "keep their values" if request.ms else "are unchanged"
    hint = f" Its tokens {tokens}. Run 'waypost rotate {request.name}' for a new one."
    _report(server, request, state, hint)

    if file is not None:
        warn(f"Identity {request.name} already exists, so {file} is left unchanged.")
    elif not output.is_for_people() and not is_json_chosen():
        # The output may be going to a file that the user expects to hold a connection string.
        warn(f"Identity {request.name} already exists, so its token is not printed.{hint}")


async def _rotate(server: str, request: AccessRequest, token: _Token) -> None:
    try:
        state = await request_access(server, request)
    except Unavailable, Unauthenticated:
        # An admin who invalidates their own token loses the connection, although the rotation has
        # succeeded. A generated token cannot be retrieved later, so test it, and deliver it if it
        # works.
        if not token.is_generated:
            raise
        confirmed = await _state_with(token.text, server, request.name)
        if confirmed is None:
            raise
        state = confirmed

    token.deliver(request.name, server, state)
    if state.warning:
        warn(state.warning)


async def _state_with(token: str, server: str, name: str) -> AccessState | None:
    """Read an identity with another token. Return None if that token does not work."""
    registry = parse_connection_string(server)
    with suppress(WaypostError):
        other = connection_text(token, registry.addresses, registry.fingerprint, "")
        state = await request_access(other, AccessRequest("list", name))
        # In the other modes, the request succeeds without a valid token, so it proves nothing.
        return state if state.mode == "enforced" else None
    return None


async def _revoke(server: str, name: str, *, confirm: bool) -> None:
    if confirm and sys.stdin.isatty():
        existing = await _find(server, name)
        if existing and existing.instances:
            instances = output.count_text(existing.instances, "instance")
            question = f"Revoking {name} also deregisters its {instances}. Continue?"
            click.confirm(question, abort=True)

    state = await request_access(server, AccessRequest("revoke", name))
    deregistered = state.outcome  # For this request, the outcome is a number of instances.
    output.print_event(
        f"Revoked {name} and deregistered {output.count_text(deregistered, 'instance')}.",
        "revoked",
        name=name,
        instances=deregistered,
    )


async def _list(server: str) -> None:
    state = await request_access(server, AccessRequest("list"))
    if output.is_for_people():
        headings = ("NAME", "PERMISSIONS", "TOKENS", "EXPIRES", "INSTANCES")
        note = f"The authentication mode is {MODES[state.mode]}."
        output.print_table(headings, [_row(view) for view in state.identities], note)
    else:
        identities = [msgspec.structs.asdict(view) for view in state.identities]
        for identity, view in zip(identities, state.identities, strict=True):
            identity["grants"] = msgspec.structs.asdict(view.grants)
        output.print_json({"enforced": state.is_enforced, "identities": identities})


def connection_string_for(token: str, server: str, state: AccessState, namespace: str = "") -> str:
    """Build a connection string from a token and the registry's advertised addresses."""
    addresses = state.addresses or parse_connection_string(server).addresses
    return connection_text(token, addresses, state.fingerprint, namespace)


def _row(view: IdentityView) -> list[str]:
    ends = "expired" if view.is_expired else output.expiry_text(view.ends_in_ms)
    tokens = f"{view.tokens} (held by {' '.join(view.holders)})" if view.holders else view.tokens
    return [view.name, grants_text(view.grants), str(tokens), ends, str(view.instances)]
