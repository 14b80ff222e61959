"""Liveness checks that decide whether a cluster has converged after the faults stop.

Safety is checked at every step by ``oracle``.
"""

from collections.abc import Iterable

from simulator.clients import SimulatedClient
from simulator.machine import Machine
from simulator.oracle import Oracle


def leaders(machines: Iterable[Machine], oracle: Oracle) -> int:
    """Count the machines that are leaders in the newest epoch."""
    number = oracle.epoch.number
    return sum(
        machine.process.member.status.role == "leader"
        and machine.process.member.status.epoch.number == number
        for machine in machines
        if machine.process is not None
    )


def pending_requests(machines: Iterable[Machine]) -> str:
    """Describe a node that still has pending client requests, or return "" if none has."""
    for machine in machines:
        if machine.process is not None and machine.process.requests.waiting:
            return f"{machine.name} has {machine.process.requests.waiting} pending client requests"
    return ""


def unconverged_reason(
    machines: list[Machine], clients: Iterable[SimulatedClient], oracle: Oracle, *, is_slow: bool
) -> str:
    """Return the reason that the cluster has not converged, or "" if it has."""
    commit, epoch = oracle.commit, oracle.epoch
    for client in clients:
        if not client.is_idle:
            return f"client {client.id} is waiting for a response"
    leading = leaders(machines, oracle)
    if leading != 1:
        return f"there are {leading} leaders"
    for machine in machines:
        process = machine.process
        if process is None:
            if machine.is_gone:
                continue
            return f"{machine.name} is not running"
        status = process.member.status
        if process.applied < commit:
            return f"{machine.name} has applied {process.applied} of {commit} entries"
        if status.epoch.number != epoch.number or not status.started:
            return f"{machine.name} is not in epoch {epoch.number}"
        # On slow disks, the leader's periodic writes can overlap, so one is always pending.
        if process.history.pending and not is_slow:
            return f"{machine.name} has {len(process.history.pending)} pending proposals or reads"
    return ""
