"""Find the services that serve no calls, although their instances are usable.

The result is only displayed. It never decides who gets calls, because a firewall may block only the
registry, and a caller may be the one that is wrong.

There are two sources of evidence. Consumers and proxies report the outcomes of their calls. The
registry also tests the address of a new instance. Each node repeats its failed tests in rounds, and
sends the instances that it still cannot reach to its peers.
"""

import asyncio
import contextvars
from collections.abc import Collection
from typing import Final, NamedTuple

import msgspec

from waypost._base.protocol.native.diagnostics import Cause, TrafficFigures
from waypost._base.protocol.reports.failures import SAMPLE_MIN
from waypost._base.protocol.reports.statuses import CONNECT, NO_INSTANCE
from waypost._server.features.checks.reachability import Reachability
from waypost._server.features.traffic.reports import Traffic
from waypost._server.registry.node import Node
from waypost._server.registry.peers import Channel
from waypost._server.runtime.chunking import cooperatively
from waypost._server.runtime.wakeups import wakeups
from waypost.model import Instance, InstanceId, InstanceKey, ServiceName, is_pickable

ROUND_S: Final = 5.0  # The time between two rounds of address tests, so that a repair shows soon.

# The number of tests in a round. It leaves most of the node's test connections for the port tests
# that detect crashed instances.
_TESTS_PER_ROUND: Final = 25

# The number of "not found" responses that shows a fault. A few are normal in a quiet service.
_NOT_FOUND_MIN: Final = 20

_CHECK_ADDRESS: Final = (
    "Check that the service listens on its registered address and not only on 127.0.0.1, and that "
    "no firewall or NAT blocks that address."
)
_decode_relayed: Final = msgspec.msgpack.Decoder(tuple[str, list[InstanceKey]]).decode


class _Unreached(NamedTuple):
    """The instances that one node cannot connect to."""

    keys: list[InstanceKey]
    received_ns: int


class CallFaults:
    """Combines the reported calls with the registry's own address tests."""

    def __init__(self, node: Node, reachability: Reachability, traffic: Traffic) -> None:
        self._node = node
        self._reachability = reachability
        self._traffic = traffic

        # The latest results of each node, including this one.
        self._by_node: dict[str, _Unreached] = {}

        # The instances that any node has recently failed to connect to.
        self._unreached: dict[ServiceName, set[InstanceId]] = {}
        self._channel: Channel
        self._task: asyncio.Task[None]

    def attach(self) -> None:
        node = self._node
        self._channel = node.peers.channel("unreached instances", self._take_relayed)
        self._task = asyncio.create_task(self._run(), context=contextvars.Context())
        node.problems.watch(self._task, "test of failed addresses")
        node.on_stop.append(self._close)

    def candidates(self) -> set[ServiceName]:
        """Return the services that may have a fault."""
        return set[ServiceName]().union(*self._evidence())

    def is_candidate(self, name: ServiceName) -> bool:
        unreached, unusual, failing = self._evidence()
        return name in unreached or name in unusual or name in failing

    def _evidence(self) -> tuple[Collection[ServiceName], ...]:
        traffic = self._traffic
        return self._unreached, traffic.instance_calls.unusual, traffic.call_health.failing

    def with_evidence(self) -> set[ServiceName]:
        return {*self._unreached, *self._traffic.call_health.failing}

    def evidence_of(self, name: ServiceName) -> tuple[int, bool]:
        """Return what ``fault_of`` reads besides the stored traffic."""
        return len(self._unreached.get(name, ())), name in self._traffic.call_health.failing

    def fault_of(self, name: ServiceName, usable: int) -> tuple[Cause, str] | None:
        """Return the fault of a service with ``usable`` instances and an explanation, or None."""
        calls = self._traffic.store.troubled_summary(name)
        is_unreached = len(self._unreached.get(name, ())) >= usable
        # Callers retry, so failed attempts need not mean failed calls. Errors and failed address
        # tests therefore count only if no attempt has succeeded.
        responds = bool(calls or is_unreached) and self._responds(name)

        if calls and not responds and calls.main_error == CONNECT:
            return "unreachable", f"Its callers cannot connect. {_CHECK_ADDRESS}"

        if is_unreached and not responds:
            why = "The registry cannot connect, and no successful call is reported."
            return "unreachable", f"{why} {_CHECK_ADDRESS}"

        fails_every_call = calls and not responds and _are_errors_from_service(calls)
        if fails_every_call or name in self._traffic.call_health.failing:
            return "failing", "Many recent calls failed. Check its log and its latest changes."

        status = _rejecting_status(calls) if calls else None
        if status is not None:
            return "rejecting", (
                f"It rejects every call with {status}. Check its log, the callers' paths and "
                "credentials, and that it accepts its name as a host (Django's ALLOWED_HOSTS)."
            )
        return None

    def _responds(self, name: ServiceName) -> bool:
        """Return True if a recent call to a service has ended without an error."""
        calls = self._traffic.store.summary(name)
        return calls is not None and calls.requests > calls.errors

    def _close(self) -> None:
        self._task.cancel()

    async def _run(self) -> None:
        node = self._node
        while True:
            await wakeups().sleep(ROUND_S)

            failed = await self._reachability.repeat_failed(_TESTS_PER_ROUND)
            own = await self._review_failures(failed)
            if own:
                self._channel.broadcast(msgspec.msgpack.encode((node.name, own)))
            self._by_node[node.name] = _Unreached(own, node.clock())
            self._merge_results()

    def _merge_results(self) -> None:
        """Combine the results of all nodes, and drop those that are two rounds old."""
        self._unreached = {}
        for sender, result in list(self._by_node.items()):
            if self._node.clock() - result.received_ns >= 2 * ROUND_S * 1e9:
                del self._by_node[sender]
                continue
            for service, instance_id in result.keys:
                self._unreached.setdefault(service, set()).add(instance_id)

    async def _review_failures(self, failed: list[InstanceKey]) -> list[InstanceKey]:
        """Forget the outdated failures, and return the usable instances among the rest."""
        unreached = list[InstanceKey]()
        async for key in cooperatively(failed):
            service, instance_id = key
            record = self._node.catalog.find(service, instance_id)
            if record is None or self._is_failure_outdated(record.instance):
                self._reachability.forget(key)
            elif is_pickable(record):
                unreached.append(key)
        return unreached

    def _is_failure_outdated(self, instance: Instance) -> bool:
        """Return True if an instance has a new address, or if its service responds to calls."""
        return not self._reachability.has_failed(instance) or self._responds(instance.service)

    async def _take_relayed(self, body: bytes) -> bytes:
        sender, keys = _decode_relayed(body)
        self._by_node[sender] = _Unreached(keys, self._node.clock())
        return b""


def _are_errors_from_service(calls: TrafficFigures) -> bool:
    """Return True if many calls end in errors, and those errors show a fault of the service."""
    # A TCP proxy sees only connections, and not whether the calls on them succeed.
    has_only_connections = calls.sources == ["tcp"]
    if calls.error_level != "failing" or has_only_connections:
        return False

    # A call that found no instance has never reached the service.
    return bool(calls.main_error) and calls.main_error != NO_INSTANCE


def _rejecting_status(calls: TrafficFigures) -> str | None:
    """Return the most frequent status if a service rejects all calls, and otherwise None.

    ``calls.statuses`` counts both the errors, such as a 500 or a timeout, and the rejections, such
    as a 403.
    """
    unsuccessful = sum(calls.statuses.values())
    if not unsuccessful:
        return None

    # The count of each status is rounded separately, so it may be too low by a fraction of a call.
    rounding_slack = len(calls.statuses)
    has_successes = calls.requests - unsuccessful >= rounding_slack
    if has_successes:
        return None

    status = max(calls.statuses, key=lambda status: calls.statuses[status])
    rejections = unsuccessful - calls.errors
    rejections_needed = _NOT_FOUND_MIN if status in ("404", "NOT_FOUND") else SAMPLE_MIN
    return status if rejections >= rejections_needed else None
