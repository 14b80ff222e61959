"""Handlers for the endpoints under ``/v1/agent`` that change a service or the node, or remove it.

A service is written together with its node and its checks, or not at all.

A Nomad client with the ``nomad`` grant may remove the services of the jobs on its machine, and may
register them again. ``with_job_permission`` and ``acting_as_job`` give it those permissions.
"""

from collections.abc import Mapping
from functools import partial
from itertools import islice
from typing import Final

from waypost._base.protocol.health_checks import Check, CheckState, NodeEntry
from waypost._base.protocol.native.agent_wire import AgentReport
from waypost._base.protocol.native.commands import (
    Command,
    Deregister,
    DropCheck,
    DropNode,
    PutCheck,
    PutNode,
    Register,
    SetHealth,
)
from waypost._base.protocol.overrides import is_maintenance
from waypost._compat.consul.agent import Agent, may_change_service, named_node
from waypost._compat.consul.agent_checks import build_check
from waypost._compat.consul.call import Call
from waypost._compat.consul.check_forms import CheckForm
from waypost._compat.consul.check_view import MAINTENANCE
from waypost._compat.consul.errors import USE_AGENT, ConsulError
from waypost._compat.consul.names import node_of, service_id_of
from waypost._compat.consul.nomad import acting_as_job, is_of_job, with_job_permission
from waypost._compat.consul.precedence import services_on
from waypost._compat.consul.registration import (
    CheckParent,
    put_check,
    remove_same_id,
    require_registration,
)
from waypost._compat.consul.service_forms import (
    ServiceForm,
    WantedService,
    inline_checks,
    validate_service_form,
)
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.features.agents.machines import require_removal
from waypost._server.registry.auth.principals import is_allowed
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost.errors import UnknownNode
from waypost.model import Instance, Record

_EMPTY: Final = BufferedResponse.of()
NODE_MAINTENANCE = "_node_maintenance"


async def leave(call: Call) -> BufferedResponse:
    """Confirm that the client may make its agent leave. The agent then leaves by itself."""
    agent = call.forwarding_agent
    require_removal(call.reads.name if agent is None else agent.name)
    if agent is None:
        raise ConsulError(
            404,
            "/v1/agent/leave is supported only by an agent. Send SIGTERM to stop a node, and use "
            "'waypost cluster remove' to remove it.",
        )
    return _EMPTY


async def force_leave(call: Call) -> BufferedResponse:
    """Remove a machine and its services at once, as Consul does with ``prune``."""
    call.require_rest("node name")
    try:
        await call.features.agents.machines.leave(AgentReport(call.rest, ""))
    except UnknownNode as error:
        raise ConsulError(404, error.message) from None
    return _EMPTY


# Registration


async def register_service(call: Call) -> BufferedResponse:
    """Register or replace a service on the node. Existing checks keep their status.

    The registration may also remove a service with the same id, or old checks. It succeeds even if
    another request has removed those first.
    """
    want = validate_service_form(await call.body(ServiceForm), call.namespace)
    agent = Agent(call)
    require_registration(call.reads.catalog, want)
    await call.in_turn(agent.node, want.service_id, partial(_register_service, call, agent, want))
    return _EMPTY


async def _register_service(call: Call, agent: Agent, want: WantedService) -> None:
    catalog = call.reads.catalog
    address = agent.address
    instance_id = agent.instance_id(want.service, want.service_id)
    instance = want.instance(instance_id, agent.node, address)
    forms = inline_checks(want.service_id, want.form)

    states = catalog.checks.own((want.service, instance_id))
    stored_checks = {state.check.id: state for state in states}

    has_address_or_check = bool(want.form.address or forms or stored_checks)
    if call.is_remote and not named_node(call) and not has_address_or_check:
        raise ConsulError(
            400,
            "This service has neither an address nor a check, so only an agent can know where it "
            f"runs and whether it is alive. {USE_AGENT}, or set Address or Check.",
        )

    register = Register(instance)
    parent = CheckParent(service=want.service, instance_id=instance_id)
    # Each removal comes before its replacement, which may need its room in the quota.
    commands = _node_commands(agent, address)
    commands += remove_same_id(catalog, agent.node, want)
    commands.append(register)
    if call.query.is_set("replace-existing-checks"):
        sent_ids = {check_id for check_id, _ in forms}
        obsolete_ids = stored_checks.keys() - sent_ids
        commands += [DropCheck(*parent, check_id) for check_id in sorted(obsolete_ids)]
    commands += _put_checks(call, agent, want, forms, parent, stored_checks)

    if agent.is_nomad:
        await _write_for_nomad(call, agent, want, instance, commands)
    else:
        # ``want.instance`` has validated the instance, so ``write`` can skip that work.
        await call.write(commands, ignore_missing=True, validated=register)


def _node_commands(agent: Agent, address: str) -> list[Command]:
    """Return the commands that add the agent's node and its address to the catalog.

    The list is empty if the node's address is already known or the client may not write nodes.
    """
    if address == agent.node or agent.is_server or agent.is_registered:
        return []
    command = PutNode(NodeEntry(agent.node, address))
    return [command] if is_allowed(command) else []


def _put_checks(
    call: Call,
    agent: Agent,
    want: WantedService,
    forms: list[tuple[str, CheckForm]],
    parent: CheckParent,
    stored_checks: Mapping[str, CheckState],
) -> list[Command]:
    """Return the commands that add the checks in a service's registration, or replace them."""
    commands: list[Command] = []
    for check_id, form in forms:
        name = form.name or f"Service '{want.form.service_name}' check"
        wanted_check = build_check(call, agent, form, check_id, name)

        existing = stored_checks.get(check_id)
        has_id_from_client = bool(form.checkid or form.id)
        if existing is None and has_id_from_client:
            # Unlike a generated id, this id may belong to another service on the node.
            existing = agent.find_own_check(check_id)
        commands += put_check(existing, parent, wanted_check)
    return commands


async def _write_for_nomad(
    call: Call, agent: Agent, want: WantedService, instance: Instance, commands: list[Command]
) -> None:
    """Commit a registration by Nomad, in the name of the service's former owner if it has one.

    When a task restarts, Nomad removes the job's service and registers it again with its own token.
    Another server may have accepted the removal, so this server must catch up with the leader
    before it looks for the former owner.
    """
    if not may_change_service(call.reads.catalog, want.service):
        await call.catch_up_with_leader()
    with acting_as_job(call, agent.node, instance):
        await call.write(commands, ignore_missing=True)


# Deregistration


async def deregister_service(call: Call) -> BufferedResponse:
    agent = Agent(call)
    record = await _require_record(call)
    records = [record]
    if is_of_job(record) and agent.is_nomad:
        # Another job may have copied the id, and ``record`` may be that copy. Remove all services
        # with the id, so that the original cannot stay behind.
        records = services_on(call.reads.catalog, agent.node, call.rest)

    for removed in records:
        commands: list[Command] = [Deregister(removed.instance.service, removed.instance.id)]
        with with_job_permission(call.reads.catalog, agent.node, removed):
            empties_node = _has_only_one_service(call.reads.catalog, agent.node)
            if empties_node and is_allowed(DropNode(agent.node)):
                commands.append(DropNode(agent.node))
            await call.write(commands, ignore_missing=True)
    return _EMPTY


def _has_only_one_service(catalog: CatalogReader, node: str) -> bool:
    """Return True if a node's entry has one service, no checks and no data besides its address."""
    entry = catalog.nodes.entries.get(node)
    if entry is None:
        return False

    has_only_address = entry == NodeEntry(node, entry.address, revision=entry.revision)
    first_two = list(islice(catalog.nodes.each_on(node), 2))
    return has_only_address and len(first_two) == 1 and not catalog.checks.of_node(node)


async def _require_record(call: Call) -> Record:
    """Return the instance whose service id is in the path, or raise a 404 error."""
    agent = Agent(call)
    service_id = call.rest
    record = await agent.find_latest(service_id)
    if record is None:
        shared = f" Containers share their services only through an agent. {USE_AGENT}."
        raise ConsulError(
            404,
            f'Unknown service ID "{service_id[:200]}". Ensure that the service ID is passed, not '
            f"the service name.{shared if call.is_remote else ''}",
        )
    return record


# Maintenance mode


async def service_maintenance(call: Call) -> BufferedResponse:
    """Enable or disable maintenance mode for a service.

    Maintenance that an operator begins is stored as an override. Maintenance that the service's
    provider begins is a critical check, as in Consul. Disabling the mode removes both.
    """
    is_on, reason = _read_maintenance(call, "service")
    call.require_rest("service ID")
    instance = (await _require_record(call)).instance

    if is_on:
        await _begin_maintenance(call, instance, reason)
    else:
        await _end_maintenance(call, instance)
    return _EMPTY


async def _begin_maintenance(call: Call, instance: Instance, reason: str) -> None:
    # A provider calls the agent of its own machine, whereas an operator may name another node.
    own_addresses = instance.host, call.view().nodes.known_address(node_of(instance))
    looks_like_provider = "node" not in call.query or call.client_address in own_addresses

    key = instance.service, instance.id
    overrides = call.features.overrides
    if overrides.is_from_operator(key, looks_like_provider=looks_like_provider):
        await overrides.begin_maintenance(key, reason)
        return

    check_id = _maintenance_check_id(instance)
    check = Check(id=check_id, name="Service Maintenance Mode", kind="manual", notes=reason)
    await call.write([PutCheck(*CheckParent.of_instance(instance), check, "critical")])


async def _end_maintenance(call: Call, instance: Instance) -> None:
    key = instance.service, instance.id
    await call.features.overrides.end_maintenance(key)
    record = call.reads.record(*key)

    commands: list[Command] = []
    check_id = _maintenance_check_id(instance)
    states = call.reads.catalog.checks.own(key)
    if any(state.check.id == check_id for state in states):
        commands.append(DropCheck(*CheckParent.of_instance(instance), check_id))

    # A draining instance is reported to Consul clients as being in maintenance mode. Disabling
    # maintenance mode must therefore also end the drain. A drain that an operator's override causes
    # is left to ``end_maintenance`` above, which checks that the client may end it.
    if record.health == "draining" and not is_maintenance(record.cause):
        commands.append(SetHealth(instance.service, instance.id, "passing"))

    await call.write(commands)


def _maintenance_check_id(instance: Instance) -> str:
    return f"{MAINTENANCE}{service_id_of(instance)}"


async def node_maintenance(call: Call) -> BufferedResponse:
    is_on, reason = _read_maintenance(call, "node")
    agent = Agent(call)
    parent = CheckParent(node=agent.node)

    if is_on:
        check = Check(
            id=NODE_MAINTENANCE, name="Node Maintenance Mode", kind="manual", notes=reason
        )
        await call.write([PutCheck(*parent, check, "critical")])
    else:
        states = call.reads.catalog.checks.of_node(agent.node)
        if any(state.check.id == NODE_MAINTENANCE for state in states):
            await call.write([DropCheck(*parent, NODE_MAINTENANCE)])
    return _EMPTY


def _read_maintenance(call: Call, what: str) -> tuple[bool, str]:
    """Return whether to enable maintenance, and the reason. ``what`` is "service" or "node"."""
    if not call.query.one("enable"):
        raise ConsulError(400, "Missing value for enable")
    reason = call.query.one("reason") or (
        f"Maintenance mode is enabled for this {what}, but no reason was provided. "
        "This is a default message."
    )
    return call.query.is_set("enable"), reason
