"""The ``waypost override`` commands, which set, list and remove an operator's values."""

from typing import get_args

import click
from msgspec.structs import replace

import waypost
from waypost._cli import output
from waypost._cli.client_calls import client_command, in_namespace
from waypost._cli.instance_state import print_result
from waypost._cli.options import distinct_keys, pair
from waypost._cli.terminal import echo, warn
from waypost._protocol.commands import OverrideField
from waypost._protocol.overrides import InstanceOverride


@click.group(short_help="Set an instance's weight, or put it into maintenance.")
def override() -> None:
    """Set values that replace those of an instance's provider.

    Unlike a drain, an override outlives a restart of the provider. It lasts until you remove it,
    or until the instance has been gone for two minutes.
    """


@override.command("set")
@click.argument("name")
@click.argument("instance_id", metavar="ID")
@click.option(
    "--weight",
    type=float,
    help="The instance's relative share of the calls from clients that use weights, as the default "
    "policy does. 0 drains the instance.",
)
@click.option("--maintenance", metavar="REASON", help="Send no new calls to the instance.")
@click.option(
    "--meta",
    type=pair,
    callback=distinct_keys,
    metavar="KEY=VALUE",
    multiple=True,
    help="A metadata entry to add. Can be repeated.",
)
@client_command("override {name}/{instance_id}")
async def set_override(
    registry: "waypost.Registry",
    name: str,
    instance_id: str,
    weight: float | None,
    maintenance: str | None,
    meta: tuple[tuple[str, str], ...],
) -> None:
    """Override values of an instance. Earlier overrides of other values stay in effect.

    \b
    Exit codes: 0 success, 1 unknown instance.
    """
    if weight is None and maintenance is None and not meta:
        raise click.UsageError("No value was given. Use --weight, --maintenance or --meta.")
    enabled = None if maintenance is None else False
    await registry.override(
        name, instance_id, weight=weight, enabled=enabled, why=maintenance or "", meta=dict(meta)
    )
    words = f"Set the override of {name}/{instance_id}. Use 'waypost override remove' to undo it."
    print_result(words, "override-set", name, instance_id)


@override.command("list", hidden=True)
@click.argument("name", default="")
@client_command("list the overrides")
async def list_overrides(registry: "waypost.Registry", name: str) -> None:
    """List the overrides of the service NAME, or of all services.

    The list includes overrides whose instance is not registered at the moment.
    """
    listed = await registry.overrides(name)
    if not name:
        listed = replace(listed, overrides=in_namespace(registry, listed.overrides))
    if not output.is_for_people():
        output.print_json(listed)
    elif listed.overrides:
        headings = "SERVICE", "ID", "OVERRIDE", "INSTANCE"
        output.print_table(headings, map(_row, listed.overrides))
    else:
        echo("There are no overrides.")
    if listed.has_more:
        warn("The list was too long and is incomplete. List the overrides of one service.")


def _row(held: InstanceOverride) -> list[str]:
    values = [] if held.weight is None else [f"weight {held.weight:g}"]
    if held.enabled:
        values.append("enabled")
    elif held.enabled is False:
        values.append(f"maintenance ({held.why})" if held.why else "maintenance")
    values += [f"{key}={value}" for key, value in held.meta.items()]
    state = "registered"
    if held.expires_in_ms is not None:
        state = f"gone, override ends in {held.expires_in_ms // 1000} s"
    return [held.service, held.id, ", ".join(values), state]


@override.command("remove")
@click.argument("name")
@click.argument("instance_id", metavar="ID")
@click.option("--weight", is_flag=True, help="Restore the provider's weight.")
@click.option("--maintenance", "enabled", is_flag=True, help="End the maintenance.")
@click.option("--meta", is_flag=True, help="Restore the provider's metadata.")
@client_command("remove the override of {name}/{instance_id}")
async def remove_override(
    registry: "waypost.Registry", name: str, instance_id: str, **chosen: bool
) -> None:
    """Restore the provider's values. Without options, all values are restored.

    \b
    Exit codes: 0 success or no override, 1 unknown instance.
    """
    fields = [field for field in get_args(OverrideField) if chosen[field]]
    await registry.remove_override(name, instance_id, *fields)
    words = f"Updated the override of {name}/{instance_id}."
    if not fields:
        words = f"Removed the override of {name}/{instance_id}."
    print_result(words, "override-removed", name, instance_id)
