"""The ``waypost ca`` command, which prints the registry's CA certificate."""

import click

from waypost._cli.client_commands import run
from waypost._cli.options import server_option
from waypost._client.admin import read_certificate
from waypost.errors import Invalid


@click.command()
@server_option
def ca(server: str) -> int | None:
    """Print the CA certificate that HTTPS and xDS clients use to verify this registry.

    \b
        waypost ca > waypost.pem
        curl --cacert waypost.pem https://10.0.0.1:8501/readyz

    The certificate is public. It changes only when the cluster secret is rotated.
    """
    return run(_fetch_certificate(server), "fetch the CA certificate", server)


async def _fetch_certificate(server: str) -> None:
    certificate = await read_certificate(server)
    if not certificate:
        raise Invalid(
            "This registry has no CA certificate because it has no cluster secret. Run 'waypost "
            "secure', or start its nodes with --secret-file.",
            field="certificate",
        )
    click.echo(certificate, nl=False)
