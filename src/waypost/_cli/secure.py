"""The ``waypost secure`` command, for the registry and for the calls to a service."""

import click
import msgspec

import waypost
from waypost._cli import exits, output
from waypost._cli.allow import MODES
from waypost._cli.client_calls import run
from waypost._cli.enforcement import (
    BACK_S,
    CONFIRM_S,
    confirmed,
    protection_lines,
    report_confirmation,
)
from waypost._cli.options import (
    anyway_option,
    is_given,
    json_option,
    namespace_option,
    server_option,
)
from waypost._cli.terminal import echo, warn
from waypost._client.admin import request_access, request_protection
from waypost._client.registry import core_of
from waypost._protocol.access.mutual_tls import ProtectionRequest
from waypost._protocol.native.admin_wire import AccessRequest


@click.command(short_help="Enable authentication, or enforce mutual TLS for a service.")
@click.argument("service", required=False)
@click.option(
    "--enforce",
    is_flag=True,
    help="Require a token from every client, or a certificate and the grant from every caller of "
    "SERVICE.",
)
@click.option(
    "--back",
    is_flag=True,
    help="Go back one step, from enforced to mixed or from mixed to open. With SERVICE, admit "
    "every caller again.",
)
@anyway_option
@namespace_option
@server_option
@json_option
def secure(
    service: str | None, enforce: bool, back: bool, anyway: bool, namespace: str | None, server: str
) -> int | None:
    """Enable authentication on an open registry, or enforce mutual TLS for SERVICE.

    \b
        waypost secure                       # authenticate only the nodes
        waypost allow orders --calls prices  # for each client in 'waypost status'
        waypost secure --enforce             # require a token from every client

    The first step sends a new cluster secret to the nodes in plaintext. To avoid that, restart each
    node with --secret-file first, and pass the same option to this command.

    \b
        waypost run prices --mtls -- CMD     # for each instance
        waypost secure prices                # show its callers
        waypost secure prices --enforce      # refuse those without --calls prices

    With SERVICE, --enforce waits up to 15 s for the instances to confirm. If some do not, it names
    them and exits with 5, and the setting stays.
    """
    if service is not None:
        wanted = ProtectionRequest(service, enforce if enforce or back else None, anyway)
        return run(_protect(server, namespace, wanted), f"secure {service!r}", server)
    request = AccessRequest(
        "enforce" if enforce else "open" if back else "secure",
        anyway=anyway,
        sends_secret=not is_given("secret_file"),
    )
    return run(_secure(server, request), "change the authentication mode", server)


async def _secure(server: str, request: AccessRequest) -> int:
    state = await request_access(server, request)
    if output.is_for_people():
        echo(f"The authentication mode is {MODES[state.mode]}.")
        if state.sent_to:
            echo(
                f"The cluster secret was sent to {', '.join(state.sent_to)} in plaintext. Anyone "
                "who captured that traffic has admin access."
            )
        elif request.operation == "secure":
            echo("The cluster secret was not sent over the network.")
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


async def _protect(server: str, namespace: str | None, request: ProtectionRequest) -> int:
    async with waypost.connect(server, namespace=namespace) as registry:
        service = await core_of(registry).full_name(request.service)
    state = await request_protection(server, msgspec.structs.replace(request, service=service))
    if state.unconfirmed and request.is_enforced is not None:
        if output.is_for_people():
            warn("Waiting for the instances to confirm.")
        timeout_s = CONFIRM_S if request.is_enforced else BACK_S
        state = (await confirmed(server, [service], timeout_s)).get(service, state)
    summary, *details = protection_lines(state)
    output.print_result(
        state, f"Mutual TLS for {service} is {summary}", *(f"  {line}" for line in details)
    )
    has_failed = request.is_enforced and not report_confirmation(service, state)
    return exits.NOT_AS_WANTED if has_failed else exits.OK
