"""The ``waypost secure`` command, which changes the authentication mode of the registry."""

from typing import Literal

import click

from waypost._base.protocol.native.admin_wire import AccessRequest
from waypost._cli import output
from waypost._cli.allow import MODES
from waypost._cli.client_commands import run
from waypost._cli.options import anyway_option, is_given, json_option, server_option
from waypost._cli.output import echo
from waypost._client.admin import request_access


@click.command()
@click.option("--enforce", is_flag=True, help="Require a token from every client.")
@click.option(
    "--back",
    is_flag=True,
    help="Go back one step, from enforced to mixed or from mixed to open. This needs --anyway "
    "while a service enforces mutual TLS.",
)
@anyway_option
@server_option
@json_option
def secure(enforce: bool, back: bool, anyway: bool, server: str) -> int | None:
    """Enable authentication on an open registry.

    \b
        waypost secure                       # authenticate only the nodes
        waypost allow orders --calls prices  # for each client in 'waypost status'
        waypost secure --enforce             # require a token from every client

    The first step sends a new cluster secret to the nodes in plaintext. To avoid that, restart each
    node with --secret-file first, and pass the same option to this command.

    To protect the calls between services, see 'waypost mtls'.
    """
    operation: Literal["enforce", "open", "secure"]
    if enforce:
        operation = "enforce"
    elif back:
        operation = "open"
    else:
        operation = "secure"

    # `server_option` declares --secret-file. With that option, the secret is not sent.
    request = AccessRequest(operation, anyway=anyway, sends_secret=not is_given("secret_file"))
    return run(_secure(server, request), "change the authentication mode", server)


async def _secure(server: str, request: AccessRequest) -> None:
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
