"""The ``waypost mtls`` command, which shows, enforces or relaxes a service's mutual TLS."""

import click
import msgspec

from waypost._apps.deploy.enforcement import (
    BACK_S,
    CONFIRM_S,
    confirmed,
    protection_lines,
    report_confirmation,
)
from waypost._base.os.terminal import warn
from waypost._base.protocol.access.mutual_tls import ProtectionRequest
from waypost._cli import exits, output
from waypost._cli.client_commands import admin_connection, run
from waypost._cli.options import json_option, namespace_option, server_option
from waypost._client.admin import request_protection


@click.command()
@click.argument("name")
@click.option(
    "--enforce",
    is_flag=True,
    help="Require a certificate and the grant --calls NAME from every caller.",
)
@click.option("--back", is_flag=True, help="End the enforcement, and admit every caller again.")
@click.option(
    "--anyway",
    is_flag=True,
    help="Enforce even if that cuts off callers, or if an instance runs without --mtls.",
)
@namespace_option
@server_option
@json_option
def mtls(
    name: str, enforce: bool, back: bool, anyway: bool, namespace: str | None, server: str
) -> int | None:
    """Show or change whether the service NAME requires mutual TLS from its callers.

    \b
        waypost run prices --mtls -- CMD  # for each instance
        waypost mtls prices               # show its callers
        waypost mtls prices --enforce     # refuse those without --calls prices

    --enforce needs a secured registry, and waits up to 15 s for the instances to confirm. If some
    do not, it names them and exits with 5, and the setting stays.
    """
    if enforce or back:
        verb = "change"
        request = ProtectionRequest(name, is_enforced=enforce, anyway=anyway)
    else:
        verb = "show"
        request = ProtectionRequest(name, is_enforced=None, anyway=anyway)
    return run(_protect(server, namespace, request), f"{verb} the mutual TLS of {name!r}", server)


async def _protect(server: str, namespace: str | None, request: ProtectionRequest) -> int:
    async with admin_connection(server, namespace) as (node, default):
        service = default.full_name(request.service)
        state = await request_protection(node, msgspec.structs.replace(request, service=service))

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
