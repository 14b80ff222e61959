"""The options that the Consul API adds to ``waypost serve``."""

from typing import Final

import click

OPTIONS: Final = (
    click.Option(
        ["--allow-query-token"],
        is_flag=True,
        help="Accept ?token= in Consul API requests over HTTPS, for clients that cannot send a "
        "header. A proxy in front of the node may log such URLs.",
    ),
)
