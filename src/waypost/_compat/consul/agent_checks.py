"""Handlers for ``/v1/agent/check``, which registers checks and receives the results of TTL checks.

Two kinds of agent appear here:

- ``agent`` is the Consul agent that this server emulates for the node that the request refers to.
  Every request has one.
- ``call.forwarding_agent`` is a Waypost agent, an optional process on the client's machine that has
  forwarded the request. It is None if the client has connected directly.

A client may normally change only the checks of its own services. Nomad, the scheduler, also manages
the checks of its jobs' services, and uses its own token for that. The contexts ``acting_as_job``
and ``with_permission_for`` permit those writes, and give other clients no additional permissions.
"""

from typing import Final

import msgspec

from waypost._base.net.ip import read_address
from waypost._base.protocol.health_checks import (
    DIALLED_KINDS,
    ORIGIN_HEADER,
    Check,
    CheckState,
    CheckStatus,
    NodeEntry,
    by_agent,
)
from waypost._base.protocol.native.commands import Command, DropCheck, PutNode
from waypost._compat.consul.agent import Agent
from waypost._compat.consul.call import Call
from waypost._compat.consul.check_forms import CheckForm, WantedCheck, read_check, read_status
from waypost._compat.consul.errors import ConsulError
from waypost._compat.consul.nomad import acting_as_job, find_job_check
from waypost._compat.consul.registration import CheckParent, put_check
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.registry.namespaces import full_name
from waypost._server.transport.allowed_addresses import ANYWHERE

_EMPTY: Final = BufferedResponse.of()


class UpdateForm(msgspec.Struct):
    """The request body of ``agent/check/update``."""

    status: str = ""
    output: str = ""


async def register_check(call: Call) -> BufferedResponse:
    form = await call.body(CheckForm)
    if not form.name:
        raise ConsulError(400, "Missing check name")
    agent = Agent(call)

    if form.serviceid:
        await _register_service_check(call, agent, form)
    else:
        await _register_node_check(call, agent, form)
    return _EMPTY


async def _register_service_check(call: Call, agent: Agent, form: CheckForm) -> None:
    record = await agent.find_latest(form.serviceid)
    if record is None:
        raise ConsulError(404, f'ServiceID "{form.serviceid[:200]}" does not exist')

    want = build_check(call, agent, form, form.check_id, form.name)
    existing = agent.find_own_check(form.check_id)
    commands = put_check(existing, CheckParent.of_instance(record.instance), want)
    with acting_as_job(call, agent.node, record.instance):
        await call.write(commands)


async def _register_node_check(call: Call, agent: Agent, form: CheckForm) -> None:
    want = build_check(call, agent, form, form.check_id, form.name)

    commands: list[Command] = []
    # The catalog needs an entry to know the node's address, unless the node is a registry server.
    lacks_node_entry = not agent.is_server and not agent.is_registered
    if agent.node and lacks_node_entry:
        commands.append(PutNode(NodeEntry(agent.node, agent.address)))

    existing = agent.find_own_check(form.check_id)
    commands += put_check(existing, CheckParent(node=agent.node), want)
    await call.write(commands)


def build_check(call: Call, agent: Agent, form: CheckForm, check_id: str, name: str) -> WantedCheck:
    """Validate the definition of a check of any kind, and build the check to register."""
    if call.forwarding_agent is not None and form.scriptargs:
        raise ConsulError(
            400,
            "Invalid check: An agent never runs a script that arrives through the API. Use a TTL "
            "check, and let the script report its result.",
        )

    want = read_check(form, check_id, name, _alias_target(agent, form), call.scripts_on)
    return WantedCheck(_with_origin(call, want.check), want.status, want.output)


def _with_origin(call: Call, check: Check) -> Check:
    """Return the check with its field ``registered_from`` set.

    The field records the check's origin, which limits the addresses that the check may connect to:
    the client's address, or ``ANYWHERE`` for no limit.
    """
    forwarder = call.forwarding_agent
    opens_connection = check.kind in DIALLED_KINDS
    if forwarder is not None and opens_connection:
        # The forwarding agent will run this check. It reports the client's origin in a header.
        forwarder.require_grant()
        origin = call.query.headers.get(ORIGIN_HEADER, "")
        if origin != ANYWHERE:
            origin = str(read_address(origin) or "")  # An invalid address counts as unknown.
        return msgspec.structs.replace(check, registered_from=by_agent(forwarder.name, origin))

    # ``checks_from`` returns copies of the checks that have the sender as their origin.
    (with_origin,) = call.features.checks.checks_from(call.sender, [check])
    return with_origin


def _alias_target(agent: Agent, form: CheckForm) -> str:
    """Return the ``service/instance`` name of the instance that an alias check refers to.

    If that instance is not registered yet, assume that its service name equals its service id,
    which is Consul's default.
    """
    service_id = form.aliasservice
    if not service_id:
        return ""

    record = agent.find(service_id)
    if record is None:
        name = full_name(service_id, agent.namespace)
        return f"{name}/{agent.instance_id(name, service_id)}"
    return f"{record.instance.service}/{record.instance.id}"


async def deregister_check(call: Call) -> BufferedResponse:
    agent = Agent(call)
    state = await _require_check(call, agent)
    with agent.with_permission_for(state):
        await call.write([DropCheck(*CheckParent.of_check(state), state.check.id)])
    return _EMPTY


async def pass_check(call: Call) -> BufferedResponse:
    return await _report(call, "passing", call.query.one("note"))


async def warn_check(call: Call) -> BufferedResponse:
    return await _report(call, "warning", call.query.one("note"))


async def fail_check(call: Call) -> BufferedResponse:
    return await _report(call, "critical", call.query.one("note"))


async def update_check(call: Call) -> BufferedResponse:
    form = await call.body(UpdateForm)
    if form.status not in ("passing", "warning", "critical"):
        raise ConsulError(400, f"Invalid check status: '{form.status[:40]}'")
    return await _report(call, read_status(form.status, "critical"), form.output)


async def _require_check(call: Call, agent: Agent) -> CheckState:
    """Return the client's check with the requested id, or raise a 404 error.

    If only another client has a check with this id, the error is still a 404 and not a 403. Clients
    rely on the 404 to register their own check again.
    """

    def find() -> CheckState | None:
        own = agent.find_own_check(call.rest)
        return own or find_job_check(call, agent.node, call.rest)

    state = find()
    if state is None:  # This server may not have applied the check's registration yet.
        await call.catch_up_with_leader()
        state = find()

    if state is None:
        raise ConsulError(
            404,
            f'Unknown check ID "{call.rest[:200]}". Ensure that the check ID is passed, not the '
            "check name, and that the token may change the check.",
        )
    return state


async def _report(call: Call, status: CheckStatus, output: str) -> BufferedResponse:
    # Fail early if this server has no quorum. Its catalog may be missing a recently added check,
    # and the client would get a misleading 404.
    await call.registry.node.freshness.require_majority()

    agent = Agent(call)
    state = await _require_check(call, agent)
    if state.check.kind != "ttl":
        raise ConsulError(500, f'CheckID "{call.rest[:200]}" does not have associated TTL')

    with agent.with_permission_for(state):
        await call.features.checks.report(
            state.service, state.id, state.check.id, status, output, node=state.node
        )
    return _EMPTY
