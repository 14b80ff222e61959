"""The commands that take instances out of service: ``waypost drain`` and ``deregister``.

The registry stores an operator's drain as an override of the instance, with ``enabled`` set to
False.

Draining a host has two parts. Each instance that is registered there gets its own drain. In
addition, a ``HostDrain`` makes the instances that register there later start drained. Undoing the
drain of a host ends both parts.
"""

from contextlib import suppress
from itertools import batched
from typing import Any, Final

import click

import waypost
from waypost._base.os.terminal import warn
from waypost._base.protocol.native.commands import DrainHost
from waypost._base.protocol.overrides import HostDrain, OverrideList
from waypost._cli import exits, output
from waypost._cli.client_commands import client_command, in_namespace, namespace_notes
from waypost._cli.options import duration
from waypost._cli.overrides import UNDO_DRAIN, hosts_in_namespace, instance_command, undo_of_host
from waypost._cli.requests_ahead import requests_ahead
from waypost._client.registry import core_of
from waypost._client.service_details import details_of, forget_crash
from waypost.errors import Denied, Rejected, UnknownInstance, UnknownService
from waypost.model import InstanceKey

# The time limit of a lookup includes its wait behind the others, which this keeps short.
_LOOKUPS_TOGETHER: Final = 32


def _target(arguments: dict[str, Any]) -> str:
    """Name the object of a command for its error message."""
    parts = [arguments.get(key) for key in ("name", "instance_id", "host", "machine")]
    return "/".join(part for part in parts if part)


@click.command()
@click.argument("name", default="")
@click.argument("instance_id", metavar="[ID]", default="")
@click.option(
    "--machine",
    metavar="NAME",
    help="Remove an agent's machine and its instances. Stop the agent first, or it adds them "
    "again. This needs an admin, or the --agent grant for the machine.",
)
@client_command(lambda arguments: f"deregister {_target(arguments)}")
async def deregister(
    registry: waypost.Registry, name: str, instance_id: str, machine: str | None
) -> int:
    """Remove the instance ID of the service NAME, even if another client registered it.

    Without ID, forget a retired service whose last instance has crashed, so that it is no longer
    reported as down. The service must have no instances.

    \b
    Exit codes: 0 success, 1 unknown instance or machine, 4 the service has instances,
    5 the service is still down, because it is declared or clients call it.
    """
    if machine:
        await core_of(registry).remove_machine(machine)
        output.print_event(f"Deregistered the machine {machine}.", "deregistered", machine=machine)
    elif instance_id:
        await registry.deregister(name, instance_id)
        output.print_event(
            f"Deregistered {name}/{instance_id}.", "deregistered", service=name, id=instance_id
        )
    elif name:
        return await _forget_service(registry, name)
    else:
        raise click.UsageError("Nothing was named. Pass NAME ID, NAME or --machine.")
    return exits.OK


async def _forget_service(registry: waypost.Registry, name: str) -> int:
    """Forget the last crash of a service without instances, and return the exit code."""
    details = await details_of(registry, name)
    service = details.health.service
    if details.health.instances:
        raise Rejected("The service still has instances. Add the ID of the instance to remove.")

    words = f"{service} has no instance or crash to remove."
    if details.crashed_id:
        await forget_crash(registry, name, details.crashed_id)
        details = await details_of(registry, name)
        words = f"Forgot the crash of {service}."
    output.print_event(words, "deregistered", service=service, state=details.health.state)

    if details.health.state != "down":
        return exits.OK
    warn(
        f"{service} is still down. {details.health.why} If it needs no instances, declare it with "
        "'min_instances = 0'."
    )
    return exits.NOT_AS_WANTED


def _drain_action(arguments: dict[str, Any]) -> str:
    verb = "undo the drain of" if arguments["undo"] else "drain"
    return f"{verb} {_target(arguments)}"


@click.command()
@click.argument("name", default="")
@click.argument("instance_id", metavar="[ID]", default="")
@click.option(
    "--host",
    metavar="ADDRESS",
    help="Select all present and future instances at this host, instead of NAME and ID.",
)
@click.option("--reason", default="", help="The reason to show to other operators.")
@click.option(
    "--deadline",
    type=duration,
    default="10s",
    show_default=True,
    help="How long to wait for consumers to confirm the drain of each instance.",
)
@click.option("--undo", is_flag=True, help="Return the instances to service.")
@client_command(_drain_action)
async def drain(
    registry: waypost.Registry,
    name: str,
    instance_id: str,
    host: str | None,
    reason: str,
    deadline: float,
    undo: bool,
) -> int:
    """Stop new calls to the instance ID of the service NAME, and wait for consumers to confirm.

    The instance stays drained when it restarts or its machine reboots. The drain ends with --undo,
    or when the instance has not been registered for 24 hours. A deployment does not need this
    command, because a provider drains itself when it stops.

    With --host, new instances at the address start drained too. This ends with --undo --host, or
    when the host has had no drained instance for 24 hours. If the token may not operate all
    services of the searched namespaces, only the services that run on the host now are covered.
    --undo NAME ID returns one instance to service, but later instances still start drained.

    The command waits for clients of the native protocol, /api/v1/watch and xDS. It cannot wait for
    clients that poll or cache, such as DNS, Prometheus, Consul, Eureka and Spring clients, so allow
    extra time for those (see docs/how-to/drain.md).

    \b
    Exit codes: 0 success, 1 unknown instance or host,
    5 some consumers did not confirm the drain before the deadline, or a node was unreachable.
    """
    if not (host or instance_id):
        raise click.UsageError("No instance was named. Pass NAME and ID, or --host.")

    if host and undo:
        await _undrain_host(registry, host)
    elif host:
        return await _drain_host(registry, host, deadline, reason)
    elif undo:
        await _undrain(registry, name, instance_id)
    else:
        return await _drain(registry, name, instance_id, deadline, reason)
    return exits.OK


def _warn_of_namespace(registry: waypost.Registry) -> None:
    """Warn that a host may have more instances outside the namespace that was searched.

    Call this function after a request, because the namespace may be unknown until the client has
    connected.
    """
    for note in namespace_notes(registry, "searched for this host"):
        warn(note)


async def _drain_host(registry: waypost.Registry, host: str, deadline: float, reason: str) -> int:
    keys = await _registered_at(registry, host)
    _warn_of_namespace(registry)
    if not keys:
        raise UnknownInstance(
            "No instance is registered with this host. Use the address that 'waypost describe' "
            "shows, without the port."
        )

    await _drain_future_instances(registry, host, {service for service, _ in keys}, reason)

    # Search again, because an instance may have arrived just before the host was drained.
    keys = await _registered_at(registry, host)
    codes = [
        await _drain(registry, service, instance_id, deadline, reason)
        for service, instance_id in keys
    ]
    return max(codes, default=exits.OK)  # OK is 0, so any failure outweighs it.


async def _registered_at(registry: waypost.Registry, host: str) -> list[InstanceKey]:
    """Return the instances at a host in the client's namespace, except those of other sites."""
    listed = await registry.services()
    keys: list[InstanceKey] = []
    services = [summary.service for summary in in_namespace(registry, listed.services)]
    for batch in batched(services, _LOOKUPS_TOGETHER, strict=False):
        async with requests_ahead() as ahead:
            lookups = [ahead.start(registry.resolve(service, health="any")) for service in batch]
            for service, lookup in zip(batch, lookups, strict=True):
                local = [record.instance for record in (await lookup).records if not record.site]
                keys += [(service, instance.id) for instance in local if instance.host == host]
    return keys


async def _drain_future_instances(
    registry: waypost.Registry, host: str, services: set[str], reason: str
) -> None:
    """Make a host's new instances start drained, for as many services as the token allows."""
    namespace = core_of(registry).namespace.name
    try:
        await _write_host_drain(registry, DrainHost(host, namespace=namespace, why=reason))
    except Denied:
        for service in sorted(services):
            with suppress(Denied):
                await _write_host_drain(registry, DrainHost(host, service=service, why=reason))
        warn(
            "This token may not operate all services, so new instances of the others will get "
            "calls on this host. To prevent that, repeat the command as an admin."
        )


async def _write_host_drain(registry: waypost.Registry, command: DrainHost) -> None:
    await core_of(registry).drain_host(command)

    subject = f"New instances of {command.service}" if command.service else "New instances"
    words = f"{subject} at {command.host} start drained. Undo: {undo_of_host(command.host)}"
    output.print_event(words, "host-drained", host=command.host, service=command.service)


async def _undrain_host(registry: waypost.Registry, host: str) -> None:
    before = await _all_overrides(registry)
    _warn_of_namespace(registry)
    host_drains = [
        drain for drain in hosts_in_namespace(registry, before.hosts) if drain.host == host
    ]
    for drain in host_drains:
        await _undrain_future_instances(registry, drain)

    # Search again, because an instance may have arrived just before the host's drain ended.
    after = await _all_overrides(registry)
    instance_drains = [
        override
        for override in in_namespace(registry, after.overrides)
        if override.host == host and override.enabled is False
    ]
    if not (host_drains or instance_drains):
        raise UnknownInstance("Nothing is drained on this host. See 'waypost list overrides'.")

    for override in instance_drains:
        with suppress(UnknownService, UnknownInstance):  # Its drain has ended with the instance.
            await _undrain(registry, override.service, override.id)

    # New instances still start drained if a drain of the host remains, which shows in two ways.
    # Either ending it has had no effect, or an instance is covered by another drain of the host.
    has_surviving_drain = any(drain in after.hosts for drain in host_drains)
    has_covered_instance = any(override.is_host_drained for override in instance_drains)
    if has_surviving_drain or has_covered_instance:
        warn(
            f"New instances at {host} may still start drained, because its drain covers other "
            "services too. Repeat the command as an admin, with --namespace /."
        )


async def _all_overrides(registry: waypost.Registry) -> OverrideList:
    listed = await registry.overrides()
    if listed.has_more:
        raise Rejected("There are too many overrides to search. Pass NAME and ID instead.")
    return listed


async def _undrain_future_instances(registry: waypost.Registry, drain: HostDrain) -> None:
    """End the drain of a host's new instances, if this client is entitled to.

    A drain of all services stays if the client is limited to a namespace. Any drain stays if the
    token may not end it.
    """
    core = core_of(registry)
    if drain.covers_all and core.namespace.name:
        return

    with suppress(Denied):
        await core.drain_host(
            DrainHost(
                drain.host, namespace=drain.namespace, service=drain.service, is_drained=False
            )
        )
        words = f"Ended the drain of new instances at {drain.host}."
        output.print_event(words, "host-undrained", host=drain.host)


async def _undrain(registry: waypost.Registry, name: str, instance_id: str) -> None:
    await registry.undrain(name, instance_id)
    words = f"{name}/{instance_id} is no longer drained by an operator. It gets calls if healthy."
    output.print_event(words, "undrained", service=name, id=instance_id)


async def _drain(
    registry: waypost.Registry, name: str, instance_id: str, deadline: float, reason: str
) -> int:
    """Drain one instance, print who has confirmed that, and return the exit code."""
    drained = await registry.drain(name, instance_id, deadline, why=reason)
    confirmation = output.confirmation_text(drained.watchers, drained.unseen, drained.unreached)
    undo = instance_command(UNDO_DRAIN, await core_of(registry).full_name(name), instance_id)

    if drained.connections:
        state = (
            f"Draining {name}/{instance_id}, {confirmation}. It gets no new calls, but still has "
            f"{output.count_text(drained.connections, 'open connection')}. Repeat this command to "
            "count them again. "
        )
    else:
        state = f"Drained {name}/{instance_id}, {confirmation}. "

    output.print_event(
        f"{state}Clients that poll or cache, such as Spring, are not counted. "
        f"The drain outlasts a restart. Undo: {undo}",
        "draining" if drained.connections else "drained",
        service=name,
        id=instance_id,
        revision=drained.revision,
        watchers=drained.watchers,
        unseen=drained.unseen,
        unreached=drained.unreached,
        connections=drained.connections,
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

    if drained.warning:
        warn(drained.warning)
    return exits.NOT_AS_WANTED if drained.unseen or drained.unreached else exits.OK
