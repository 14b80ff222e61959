"""``waypost ca``: the certificate by which other people's clients know this registry."""

import click

from waypost._cli.client_calls import run
from waypost._cli.options import server_option
from waypost._client.admin import read_certificate
from waypost.errors import Invalid


@click.command(short_help="Print the certificate that HTTPS clients need.")
@server_option
def ca(server: str) -> int | None:
    """Print the certificate by which clients of HTTPS and xDS know this registry.

    \b
        waypost ca > waypost.pem
        curl --cacert waypost.pem https://10.0.0.1:8501/v1/catalog/services

    It is no secret, and stays the same as long as the cluster's secret does.
    """
    return run(_fetch_certificate(server), "ask for the certificate", server)


async def _fetch_certificate(server: str) -> None:
    certificate = await read_certificate(server)
    if not certificate:
        raise Invalid(
            "certificate: this registry has no secret, so it has none: run 'waypost secure', or "
            "start its nodes with --secret-file",
            field="certificate",
        )
    click.echo(certificate, nl=False)
