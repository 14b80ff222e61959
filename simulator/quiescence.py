"""Liveness checks that decide whether a cluster has converged after the faults stop.

Safety is checked at every step by ``oracle``.
"""

from collections.abc import Iterable

from simulator.clients import SimulatedClient
from simulator.machine import Machine
from simulator.oracle import Oracle


def leaders(machines: Iterable[Machine], oracle: Oracle) -> int:
    """Count the machines that lead in the newest epoch."""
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
            return f"{machine.name} owes {machine.process.requests.waiting} answers to clients"
    return ""


def reason_for_unrest(
    machines: list[Machine], clients: Iterable[SimulatedClient], oracle: Oracle
) -> str:
    """Return the reason that the cluster has not converged, or "" if it has."""
    commit, epoch = oracle.commit, oracle.epoch
    for client in clients:
        if not client.is_idle:
            return f"client {client.id} waits for an answer"
    leading = leaders(machines, oracle)
    if leading != 1:
        return f"{leading} nodes lead"
    for machine in machines:
        process = machine.process
        if process is None:
            if machine.is_gone:
                continue
            return f"{machine.name} does not run"
        status = process.member.status
        if process.applied < commit:
            return f"{machine.name} has applied {process.applied} of {commit}"
        if status.epoch.number != epoch.number or not status.started:
            return f"{machine.name} is not in epoch {epoch.number}"
        if process.history.pending:
            return f"{machine.name} owes {len(process.history.pending)} answers"
    return ""
