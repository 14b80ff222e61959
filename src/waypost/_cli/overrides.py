"""The ``waypost override`` command, and the list of the values that operators have set."""

import shlex
from typing import Final

import click
from msgspec.structs import replace

import waypost
from waypost._base.os.terminal import warn
from waypost._base.protocol.overrides import HostDrain, InstanceOverride
from waypost._cli import output
from waypost._cli.client_commands import client_command, in_namespace
from waypost._cli.options import distinct_keys, pair
from waypost._client.registry import core_of
from waypost.model._names import command_argument, namespace_of

UNDO_DRAIN: Final = "drain --undo"
_REMOVE: Final = "override --remove"


@click.command("override")
@click.argument("name")
@click.argument("instance_id", metavar="ID")
@click.option(
    "--weight",
    type=float,
    help="The instance's share of traffic relative to other instances, whose default is 1.",
)
@click.option(
    "--meta",
    type=pair,
    callback=distinct_keys,
    metavar="KEY=VALUE",
    multiple=True,
    help="A metadata entry to add or replace. Can be repeated.",
)
@click.option(
    "--remove", is_flag=True, help="Restore the provider's weight and metadata. A drain remains."
)
@client_command("change the override of {name}/{instance_id}")
async def change_override(
    registry: waypost.Registry,
    name: str,
    instance_id: str,
    weight: float | None,
    meta: tuple[tuple[str, str], ...],
    remove: bool,
) -> None:
    """Change the weight or the metadata of the instance ID of the service NAME while it runs.

    The values outlast a restart of the provider. They end with --remove, or when the instance has
    not been registered for two minutes. To stop all calls to an instance, use 'waypost drain'.

    \b
    Exit codes: 0 success, 1 unknown instance.
    """
    if remove:
        await registry.remove_override(name, instance_id, "weight", "meta")
        words = f"{name}/{instance_id} now has its provider's weight and metadata."
        output.print_event(words, "override-removed", service=name, id=instance_id)
    elif weight is not None or meta:
        await registry.override(name, instance_id, weight=weight, meta=dict(meta))
        undo = instance_command(_REMOVE, await core_of(registry).full_name(name), instance_id)
        words = f"Set the override of {name}/{instance_id}. Undo: {undo}"
        output.print_event(words, "override-set", service=name, id=instance_id)
    else:
        raise click.UsageError("No change was given. Pass --weight, --meta or --remove.")


@click.command("overrides", short_help="List the drains, weights and metadata set by operators.")
@click.argument("name", default="")
@client_command("list the overrides")
async def list_overrides(registry: waypost.Registry, name: str) -> None:
    """List the drains, weights and metadata that operators have set for NAME, or for all services.

    The list includes drained hosts, and instances that are not registered at the moment.
    """
    listed = await registry.overrides(name)
    if not name:
        overrides = in_namespace(registry, listed.overrides)
        listed = replace(
            listed, overrides=overrides, hosts=hosts_in_namespace(registry, listed.hosts)
        )

    lines = [*map(_host_text, listed.hosts), *map(override_text, listed.overrides)]
    output.print_result(listed, *lines or ["There are no overrides."])
    if listed.has_more:
        warn("The list was too long and is incomplete. List the overrides of one service.")


def hosts_in_namespace(registry: waypost.Registry, drains: list[HostDrain]) -> list[HostDrain]:
    """Return the drains that affect the default namespace, or all if there is none."""
    namespace = core_of(registry).namespace.name
    if not namespace:
        return drains

    affecting = list[HostDrain]()
    for drain in drains:
        covered = drain.namespace or namespace_of(drain.service)
        if drain.covers_all or covered == namespace:
            affecting.append(drain)
    return affecting


def _host_text(drain: HostDrain) -> str:
    scope = drain.service or "all services"
    if drain.namespace:
        scope = f"the namespace {drain.namespace}"

    reason = f" ({drain.why})" if drain.why else ""
    undo = undo_of_host(drain.host)
    return f"{drain.host}: new instances of {scope} start drained{reason}. Undo: {undo}"


def undo_of_host(host: str) -> str:
    """Return the command line that ends the drain of a host."""
    return f"waypost {UNDO_DRAIN} --host {shlex.quote(host)}"


def override_text(override: InstanceOverride) -> str:
    """Describe an override on one line, which ends with the command that undoes it."""
    values = [f"{key}={value}" for key, value in override.meta.items()]
    if override.weight is not None:
        values.append(f"weight {override.weight:g}")

    if override.enabled is None:  # The operator has set only the weight or the metadata.
        undo = instance_command(_REMOVE, override.service, override.id)
    elif override.enabled:
        values.append("enabled")
        undo = instance_command(UNDO_DRAIN, override.service, override.id)
    elif override.is_host_drained:
        values.append(_with_reason("drained with its host", override.why))
        undo = undo_of_host(override.host)
    else:
        values.append(_with_reason("drained", override.why))
        undo = instance_command(UNDO_DRAIN, override.service, override.id)

    if override.expires_in_ms is not None:
        values.append(f"not registered, expires {output.expiry_text(override.expires_in_ms)}")
    return f"{override.service}/{override.id} at {override.host}: {', '.join(values)}. Undo: {undo}"


def _with_reason(state: str, why: str) -> str:
    return f"{state} ({why})" if why else state


def instance_command(command: str, service: str, instance_id: str) -> str:
    """Return a command line that acts on an instance. ``service`` is a full name."""
    return f"waypost {command} {command_argument(service)} {shlex.quote(instance_id)}"
