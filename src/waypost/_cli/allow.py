"""``waypost allow``, ``rotate``, ``revoke`` and ``secure``: who may do what.

A token is drawn here and printed once.  The registry gets its hash, so nobody can ask for it later.
"""

import secrets
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, TypeVar

import click
import msgspec

from waypost._cli import exits, output
from waypost._cli.client_calls import run
from waypost._cli.options import duration, is_given, json_option, server_option
from waypost._cli.terminal import echo
from waypost._client.admin import request_access
from waypost._protocol.connection_string import connection_text, parse_connection_string
from waypost._protocol.credentials import SECRET_BYTES
from waypost._protocol.identities import (
    WITHOUT_TOKEN,
    Grants,
    grants_text,
    sha256_of,
    sha256_of_name,
    token_of,
    validate_identity_name,
    validate_token,
)
from waypost._protocol.wire import AccessRequest, AccessState, IdentityView

_F = TypeVar("_F", bound=Callable[..., Any])
_MODES: Final = {
    "open": "open, not enforced: everybody may do everything",
    "mixed": "mixed: nodes prove who they are, and clients still need no token",
    "enforced": "enforced: everybody needs a token",
}


def _grant(name: str, help_text: str, metavar: str = "SERVICE") -> Callable[[_F], _F]:
    return click.option(f"--{name}", multiple=True, metavar=metavar, help=help_text)


_token_file = click.option(
    "--token-file",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Take the token in FILE instead of a new one, as 'openssl rand -hex 32' makes one.",
)


@click.command(short_help="Let a service or a person in, and print its token.")
@click.argument("name", required=False)
@_grant("register", "Let it register this service; 'test-*' stands for all that begin so.")
@_grant("resolve", "Let it see the instances of this service; '*' stands for all.")
@_grant("operate", "Let it drain and remove instances of this service, whoever registered them.")
@_grant("keys", "Let it read, write and lock this key; 'ci/' stands for all below it.", "KEY")
@_grant("keys-read", "Let it read this key.", "KEY")
@click.option("--admin", is_flag=True, help="Let it do everything, and decide what others may do.")
@click.option(
    "--expires", type=duration, metavar="TIME", help="End the token after this time: 720h."
)
@click.option(
    "--certificate-name",
    metavar="URI|HOST",
    help="Instead of a token, take xDS clients whose certificate from 'serve --client-ca' has this "
    "name, such as a SPIFFE id.",
)
@click.option("--replace", is_flag=True, help="Change an identity that exists.")
@click.option("--list", "lists", is_flag=True, help="Show who may do what, and change nothing.")
@_token_file
@server_option
@json_option
def allow(
    name: str | None,
    register: tuple[str, ...],
    resolve: tuple[str, ...],
    operate: tuple[str, ...],
    keys: tuple[str, ...],
    keys_read: tuple[str, ...],
    admin: bool,
    expires: float | None,
    certificate_name: str | None,
    replace: bool,
    lists: bool,
    token_file: Path | None,
    server: str,
) -> int | None:
    """Let NAME use the registry, and print what its programs need: WAYPOST=TOKEN@HOST:PORT.

    Without further options it may register the service NAME and see all services.  Repeated with
    the same options, it changes nothing.  The token is shown only now.

    NAME may be 'anyone', for all who have no token, 'local', for those of them on the node's own
    machine, or 'dns', for whoever asks by DNS.
    """
    if lists == bool(name):
        raise click.UsageError("give the NAME of who is to be let in, or --list")
    if not name:
        return run(_list(server), "ask who may do what", server)
    validate_identity_name(name)
    grants = Grants(register, resolve, operate, keys, keys_read, admin)
    if grants == Grants():
        grants = Grants(register=() if name in WITHOUT_TOKEN else (name,), resolve=("*",))
    token = "" if name in WITHOUT_TOKEN else _token_from(token_file)
    sha256 = sha256_of(token) if token else b""
    if certificate_name:
        token, sha256 = "", sha256_of_name(certificate_name)
    request = AccessRequest("allow", name, grants, sha256, round((expires or 0) * 1000), replace)
    return run(
        _allow(server, request, token, is_new=not (token_file or certificate_name)),
        f"allow {name}",
        server,
    )


@click.command(short_help="Give an identity another token.")
@click.argument("name")
@click.option(
    "--old",
    type=duration,
    default="24h",
    show_default=True,
    metavar="TIME",
    help="How long its earlier tokens go on working.",
)
@_token_file
@server_option
@json_option
def rotate(name: str, old: float, token_file: Path | None, server: str) -> int | None:
    """Give NAME another token, and print it.  What it has registered stays."""
    token = _token_from(token_file)
    request = AccessRequest("rotate", name, sha256=sha256_of(token), ms=round(old * 1000))
    return run(_rotate(server, request, token), f"rotate {name}", server)


@click.command(short_help="End an identity, and what it has registered.")
@click.argument("name")
@click.option("--yes", is_flag=True, help="Do not ask first.")
@server_option
@json_option
def revoke(name: str, yes: bool, server: str) -> int | None:
    """End the tokens of NAME, its connections and the instances that they keep registered."""
    return run(_revoke(server, name, confirm=not yes), f"revoke {name}", server)


@click.command(short_help="Secure an open registry while it runs.")
@click.option("--enforce", is_flag=True, help="Ask everybody for a token.")
@click.option("--back", is_flag=True, help="Go back one step: to mixed, and from there to open.")
@click.option("--anyway", is_flag=True, help="Go on even if that locks clients out.")
@server_option
@json_option
def secure(enforce: bool, back: bool, anyway: bool, server: str) -> int | None:
    """Secure an open registry in three steps, without downtime.

    \b
        waypost secure              # mixed: nodes prove who they are, and clients may
        waypost allow orders        # for each service; 'waypost status' says who is left
        waypost secure --enforce    # clients must

    The first step sends a new secret to the nodes over their plain connections.  To avoid that,
    restart each node with --secret-file first, and give this command the same option.
    """
    if enforce and back:
        raise click.UsageError("--enforce and --back exclude each other: leave one out")
    request = AccessRequest(
        "enforce" if enforce else "open" if back else "secure",
        anyway=anyway,
        sends_secret=not is_given("secret_file"),
    )
    return run(_secure(server, request), "change who may do what", server)


def _token_from(file: Path | None) -> str:
    if file is None:
        return token_of(secrets.token_bytes(SECRET_BYTES))
    token = file.read_text().strip()
    validate_token(token)
    return token


async def _allow(server: str, request: AccessRequest, token: str, *, is_new: bool) -> int:
    if is_new:
        known = await request_access(server, AccessRequest("list", request.name))
        if known.identities:  # it keeps the tokens that it has
            request, token = msgspec.structs.replace(request, sha256=b""), ""
    state = await request_access(server, request)
    if token and is_new:
        _print_token(request.name, token, server, state)
        return exits.OK
    changed = "allowed" if state.outcome else "unchanged"
    is_hidden = is_new and request.name not in WITHOUT_TOKEN
    more = f": 'waypost rotate {request.name}' makes it another token" if is_hidden else ""
    if token:  # his own, which is not repeated
        more = f": give it WAYPOST={connection_string_for('TOKEN', server, state)}"
    _report(
        f"{request.name}: {changed}{more}",
        changed,
        request.name,
        registry=connection_string_for("", server, state),
    )
    return exits.OK


async def _rotate(server: str, request: AccessRequest, token: str) -> int:
    state = await request_access(server, request)
    _print_token(request.name, token, server, state)
    return exits.OK


async def _revoke(server: str, name: str, *, confirm: bool) -> int:
    state = await request_access(server, AccessRequest("list", name))
    count = sum(each.instances for each in state.identities)
    if confirm and count and sys.stdin.isatty():
        click.confirm(f"{name} has {count} live instances, which go with it. Go on?", abort=True)
    state = await request_access(server, AccessRequest("revoke", name))
    _report(
        f"{name}: revoked, and {state.outcome} instances with it",
        "revoked",
        name,
        instances=state.outcome,
    )
    return exits.OK


async def _secure(server: str, request: AccessRequest) -> int:
    state = await request_access(server, request)
    if output.is_for_people():
        echo(f"The registry is {_MODES[state.mode]}.")
        if state.sent_to:
            echo(
                f"Its secret went to {', '.join(state.sent_to)} in clear: whoever has read that "
                "traffic is an admin now."
            )
        elif request.operation == "secure":
            echo("Its secret did not cross the network.")
    else:
        output.print_json(
            {
                "enforced": state.is_enforced,
                "mode": state.mode,
                "fingerprint": state.fingerprint,
                "secret_sent_in_clear_to": state.sent_to,
            }
        )
    return exits.OK


async def _list(server: str) -> int:
    state = await request_access(server, AccessRequest("list"))
    if output.is_for_people():
        _print_state(state)
    else:
        identities = [msgspec.structs.asdict(each) for each in state.identities]
        for each, view in zip(identities, state.identities, strict=True):
            each["grants"] = msgspec.structs.asdict(view.grants)
        output.print_json({"enforced": state.is_enforced, "identities": identities})
    return exits.OK


def connection_string_for(token: str, server: str, state: AccessState) -> str:
    """The connection string with a token, for other machines."""
    addresses = state.addresses or parse_connection_string(server).addresses
    return connection_text(token, addresses, state.fingerprint)


def _print_token(name: str, token: str, server: str, state: AccessState) -> None:
    """Print what a program needs; also into a pipe or a file, since both are good places for it."""
    text = connection_string_for(token, server, state)
    if output.is_json_chosen():
        output.print_json({"name": name, "waypost": text})
    else:
        echo(f"WAYPOST={text}")


def _report(words: str, event: str, name: str, **details: object) -> None:
    if output.is_for_people():
        echo(words)
    else:
        output.print_json({"event": event, "name": name, **details})


def _print_state(state: AccessState) -> None:
    headings = ("NAME", "MAY", "TOKENS", "ENDS", "INSTANCES")
    output.print_table(headings, [_row(each) for each in state.identities], _MODES[state.mode])


def _row(view: IdentityView) -> list[str]:
    ends = "never" if view.ends_in_ms < 0 else f"in {view.ends_in_ms / 3_600_000:.0f} h"
    return [view.name, grants_text(view.grants), str(view.tokens), ends, str(view.instances)]
