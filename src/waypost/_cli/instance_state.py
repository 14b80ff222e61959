"""``waypost deregister``, ``drain`` and ``undrain``: what is done to one instance."""

import click

import waypost
from waypost._cli import exits, output
from waypost._cli.client_calls import client_command
from waypost._cli.options import duration
from waypost._cli.terminal import echo, warn


@click.command()
@click.argument("name")
@click.argument("instance_id", metavar="ID")
@client_command("deregister {name}/{instance_id}")
async def deregister(registry: "waypost.Registry", name: str, instance_id: str) -> None:
    """Remove an instance, whoever registered it.

    \b
    Exit codes: 0 removed, 1 there is none.
    """
    await registry.deregister(name, instance_id)
    _print(f"Deregistered {name}/{instance_id}.", "deregistered", name, instance_id)


@click.command(short_help="Take an instance out of use, and wait.")
@click.argument("name")
@click.argument("instance_id", metavar="ID")
@click.option(
    "--deadline",
    type=duration,
    default="10s",
    show_default=True,
    help="How long to wait for the consumers.",
)
@client_command("drain {name}/{instance_id}")
async def drain(registry: "waypost.Registry", name: str, instance_id: str, deadline: float) -> int:
    """Take an instance out of new picks, and wait until every consumer that watches has noticed.

    Clients of the native protocol, /api/v1/watch and xDS are counted.  Those that poll or cache
    (DNS, Prometheus, Consul's and Eureka's clients, Spring) are not: give them time, as
    docs/operations.md says.  'waypost undrain' is the way back.

    \b
    Exit codes: 0 drained, 1 there is no such instance,
    5 some consumers had not confirmed by the deadline.
    """
    drained = await registry.drain(name, instance_id, deadline)
    seen = drained.watchers - drained.unseen
    _print(
        f"Drained {name}/{instance_id}: seen by {seen} of {drained.watchers} watchers. "
        "Clients that poll or cache, as Spring does, are not counted: see docs/operations.md.",
        "drained",
        name,
        instance_id,
        revision=drained.revision,
        watchers=drained.watchers,
        unseen=drained.unseen,
    )
    if not drained.unseen:
        return exits.OK
    warn(
        f"{drained.unseen} of {drained.watchers} watchers had not confirmed within "
        f"{deadline:g} s: they may still pick it for a moment"
    )
    return exits.NOT_AS_WANTED


@click.command()
@click.argument("name")
@click.argument("instance_id", metavar="ID")
@client_command("undrain {name}/{instance_id}")
async def undrain(registry: "waypost.Registry", name: str, instance_id: str) -> None:
    """Let a drained instance be chosen again.

    \b
    Exit codes: 0 it is not drained (any more), 1 there is no such instance.
    """
    await registry.undrain(name, instance_id)
    _print(f"{name}/{instance_id} is in use again.", "undrained", name, instance_id)


def _print(words: str, event: str, name: str, instance_id: str, **details: int) -> None:
    """Report what was done to an instance."""
    if output.is_for_people():
        echo(words)
    else:
        output.print_json({"event": event, "service": name, "id": instance_id, **details})
