"""The commands that act on one instance: ``waypost deregister``, ``drain`` and ``undrain``."""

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
    """Remove an instance from the registry.

    The instance is removed even if another client registered it.

    \b
    Exit codes: 0 success, 1 unknown instance.
    """
    await registry.deregister(name, instance_id)
    print_result(f"Deregistered {name}/{instance_id}.", "deregistered", name, instance_id)


@click.command(short_help="Stop sending new traffic to an instance.")
@click.argument("name")
@click.argument("instance_id", metavar="ID")
@click.option(
    "--deadline",
    type=duration,
    default="10s",
    show_default=True,
    help="How long to wait for consumers to confirm the drain.",
)
@client_command("drain {name}/{instance_id}")
async def drain(registry: "waypost.Registry", name: str, instance_id: str, deadline: float) -> int:
    """Stop sending new traffic to an instance, and wait for consumers to confirm the drain.

    The command waits for clients of the native protocol, /api/v1/watch and xDS. It cannot wait for
    clients that poll or cache, such as DNS, Prometheus, Consul, Eureka and Spring clients, so allow
    extra time for those (see docs/how-to/instances.md). Use 'waypost undrain' to undo the drain.

    A drain ends when the instance is removed. To keep an instance out of use after its provider
    restarts, use 'waypost override set --maintenance'.

    \b
    Exit codes: 0 success, 1 unknown instance,
    5 some consumers did not confirm the drain before the deadline, or a node was unreachable.
    """
    drained = await registry.drain(name, instance_id, deadline)
    confirmation = output.confirmation_text(drained.watchers, drained.unseen, drained.unreached)
    print_result(
        f"Drained {name}/{instance_id}, {confirmation}. "
        "Clients that poll or cache, such as Spring, are not counted "
        "(see docs/how-to/instances.md).",
        "drained",
        name,
        instance_id,
        revision=drained.revision,
        watchers=drained.watchers,
        unseen=drained.unseen,
        unreached=drained.unreached,
    )
    if drained.unseen:
        warn(
            f"{drained.unseen} of {output.count_text(drained.watchers, 'watcher')} did not confirm "
            f"the drain within {deadline:g} s. The instance may still get traffic, for "
            "example from an xDS client that has lost its node."
        )
    if drained.unreached:
        warn(
            f"Watchers on unreachable nodes ({', '.join(drained.unreached)}) could not confirm the "
            "drain. If such a node is still running, the instance may get traffic for a short time."
        )
    return exits.NOT_AS_WANTED if drained.unseen or drained.unreached else exits.OK


@click.command()
@click.argument("name")
@click.argument("instance_id", metavar="ID")
@client_command("undrain {name}/{instance_id}")
async def undrain(registry: "waypost.Registry", name: str, instance_id: str) -> None:
    """Return a drained instance to service.

    \b
    Exit codes: 0 success or not drained, 1 unknown instance, 4 the instance is in maintenance.
    """
    await registry.undrain(name, instance_id)
    print_result(f"Returned {name}/{instance_id} to service.", "undrained", name, instance_id)


def print_result(words: str, event: str, name: str, instance_id: str, **details: object) -> None:
    """Print the result as text on a terminal, or as a JSON event otherwise."""
    if output.is_for_people():
        echo(words)
    else:
        output.print_json({"event": event, "service": name, "id": instance_id, **details})
