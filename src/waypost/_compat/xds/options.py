"""The options that the xDS API adds to ``waypost serve``, and their defaults."""

from typing import Final

import click

from waypost._cli.options import PORT, TLS_PORT

# Both ports match Consul's, so existing firewall rules keep working.
XDS_PORT: Final = 8502
XDS_TLS_PORT: Final = 8503

OPTIONS: Final = (
    click.Option(
        ["--xds-port"],
        type=PORT,
        metavar="PORT",
        help=f"The xDS port for gRPC and Envoy. Use 0 to pick a free port. [default: {XDS_PORT}, "
        "a free port with --port 0, or none if only --xds-tls-port is set]",
    ),
    click.Option(
        ["--xds-tls-port"],
        type=TLS_PORT,
        metavar="PORT",
        help=f"The port for xDS over TLS. Use 0 to pick a free port. [default: {XDS_TLS_PORT} if "
        "HTTPS is enabled by default]",
    ),
)
