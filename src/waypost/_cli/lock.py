"""The arguments of the ``waypost lock`` command."""

import click

from waypost._base.protocol.native.locks import LOCK_TTL_S
from waypost._cli.options import duration, namespace_option, server_option


@click.command()
@click.argument("name")
@click.argument("command", nargs=-1, required=True)
@click.option(
    "--wait",
    type=duration,
    metavar="DURATION",
    help="Give up if the lock is not free within this time. 0 tries once. [default: no limit]",
)
@click.option(
    "--ttl",
    type=duration,
    default=LOCK_TTL_S,
    metavar="DURATION",
    help="The time after which the lock of a dead holder is free, from 5s to 60s. It does not "
    f"limit how long COMMAND runs. [default: {LOCK_TTL_S:g}s]",
)
@namespace_option
@server_option
def lock(**_: object) -> int:
    """Wait for the lock NAME, and hold it while COMMAND runs."""
    raise click.UsageError("This command cannot run a program yet.")
