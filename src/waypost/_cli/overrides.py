"""Show the drains, weights and metadata that operators have set, and how to undo them."""

import shlex

import click
from msgspec.structs import replace

import waypost
from waypost._cli import output
from waypost._cli.client_calls import client_command, in_namespace
from waypost._cli.terminal import warn
from waypost._protocol.overrides import InstanceOverride
from waypost.model._names import command_argument


@click.command(
    "overrides", short_help="List the drains, weights and metadata that operators have set."
)
@click.argument("name", default="")
@client_command("list the overrides")
async def list_overrides(registry: "waypost.Registry", name: str) -> None:
    """List the drains, weights and metadata that operators have set for NAME, or for all services.

    The list includes instances that are not registered at the moment.
    """
    listed = await registry.overrides(name)
    if not name:
        listed = replace(listed, overrides=in_namespace(registry, listed.overrides))
    lines = [override_text(each) for each in listed.overrides]
    output.print_result(listed, *lines or ["There are no overrides."])
    if listed.has_more:
        warn("The list was too long and is incomplete. List the overrides of one service.")


def override_text(override: InstanceOverride) -> str:
    """Describe an override on one line, which ends with the command that undoes it."""
    values = [f"{key}={value}" for key, value in override.meta.items()]
    if override.weight is not None:
        values.append(f"weight {override.weight:g}")
    if override.enabled:
        values.append("enabled")
    undo = undo_command(override.service, override.id)
    if override.enabled is False:
        values.append(f"drained ({override.why})" if override.why else "drained")
    else:
        undo += " --overrides"
    if override.expires_in_ms is not None:
        values.append(f"not registered, expires {output.expiry_text(override.expires_in_ms)}")
    return f"{override.service}/{override.id} at {override.host}: {', '.join(values)}. Undo: {undo}"


def undo_command(service: str, instance_id: str) -> str:
    """Return the command that ends a drain. ``service`` is a full name."""
    return f"waypost drain --undo {command_argument(service)} {shlex.quote(instance_id)}"
