"""Inject a plan's faults into the simulation and heal them later.

A disk fault is skipped if it would leave an active epoch without a quorum of intact disks, because
Waypost makes no guarantees in that case.
"""

from collections.abc import Callable
from typing import Protocol

from simulator.machine import Machine
from simulator.marks import Marks
from simulator.network import Link, Network
from simulator.operator import Operator, OperatorChange
from simulator.oracle import Oracle
from simulator.plan import LEADER, MS, PlannedFault
from simulator.silence import AnyOutcome, silent_providers
from waypost._base.protocol.native.commands import encode_part
from waypost._consensus.core.contract import Ns


class FaultTargets(Protocol):
    """The parts of the simulation that faults act on."""

    now: Ns
    machines: list[Machine]
    network: Network
    oracle: Oracle
    operator: Operator
    marks: Marks

    def call(self, at: Ns, callback: Callable[[Ns], None]) -> None:
        """Call a function at a given time."""
        ...

    def until_healed(self, at: Ns, callback: Callable[[Ns], None]) -> None:
        """Call a function at a given time, or when the faults stop, whichever comes first."""
        ...

    def log_event(self, text: str) -> None:
        """Add a line to the run's event log."""
        ...

    def new_node(self, machine: Machine) -> None:
        """Give a machine an empty disk and a new node id."""
        ...

    def refuse_links(self, links: tuple[Link, ...]) -> None:
        """Report refused connections to the nodes at the source of these links."""
        ...

    def restore_links(self, links: tuple[Link, ...]) -> None:
        """Restore the connections on these links."""
        ...


def inject(simulation: FaultTargets, fault: PlannedFault) -> None:
    """Inject a fault now."""
    machine = _machine(simulation, fault)
    if machine is None:
        simulation.marks.hit("fault skipped: no leader")
        return
    other = simulation.machines[fault.other]
    if other is machine:
        other = simulation.machines[(machine.number + 1) % len(simulation.machines)]
    simulation.marks.hit(f"fault {fault.kind}")
    until = simulation.now + fault.span
    match fault.kind:
        case "crash" | "kill" | "pause" | "stall" | "disk_error" | "full" | "rot" | "wipe":
            _inject_into_machine(simulation, fault, machine, until)
        case "outage":
            _stop_all(simulation, fault, machine)
        case "clock_jump" | "clock_stop":
            _inject_into_clock(simulation, fault, machine, until)
        case "silence":
            _silence(simulation, fault, machine, other)
        case "transfer" | "switch" | "grow" | "shrink" | "swap" | "snapshot":
            _operate(simulation, fault, machine, other)
        case _:
            _inject_into_network(simulation, fault, machine, other, until)


def _machine(simulation: FaultTargets, fault: PlannedFault) -> Machine | None:
    return (
        simulation.operator.leader()
        if fault.machine == LEADER
        else simulation.machines[fault.machine]
    )


def _inject_into_machine(
    simulation: FaultTargets, fault: PlannedFault, machine: Machine, until: Ns
) -> None:
    name = machine.name
    ms = fault.span // MS
    match fault.kind:
        case "crash" | "kill":
            simulation.log_event(
                f"{name} {'loses power' if fault.kind == 'crash' else 'is killed'} and stays down "
                f"for {ms} ms"
            )
            machine.end(power=fault.kind == "crash")
            _start_later(simulation, machine, until)
        case "pause":
            simulation.log_event(f"{name} is paused for {ms} ms")
            machine.pause()
            simulation.until_healed(until, machine.resume)
        case "stall":
            simulation.log_event(f"{name}'s disk stalls for {ms} ms")
            machine.stalled_until = max(machine.stalled_until, until)
        case "disk_error":
            simulation.log_event(f"{name}'s next sync will fail")
            machine.is_sync_to_fail = True
            _start_later(simulation, machine, until)
        case "full":
            simulation.log_event(f"{name}'s disk is full for {ms} ms")
            machine.set_disk_space(False)
            simulation.until_healed(until, lambda _: machine.set_disk_space(True))
        case "rot" if may_lose(simulation, machine):
            machine.end(power=True)
            simulation.oracle.record_data_loss(machine.nid)
            damage = machine.drive.corrupt() or "no entries to corrupt"
            simulation.log_event(f"{name} loses power for {ms} ms ({damage})")
            _start_later(simulation, machine, until)
        case "wipe" if may_lose(simulation, machine):
            machine.end(power=True)
            simulation.oracle.record_data_loss(machine.nid)
            simulation.new_node(machine)
            simulation.log_event(
                f"{name} is wiped and will restart as node {machine.nid} in {ms} ms"
            )
            _start_later(simulation, machine, until)
        case _:
            simulation.marks.hit("fault skipped: quorum at risk")


def _stop_all(simulation: FaultTargets, fault: PlannedFault, first: Machine) -> None:
    """Stop, kill or power off every machine, and restart ``first`` without a majority."""
    simulation.log_event(
        f"all machines go down for {fault.span // MS} ms, and {first.name} for half"
    )
    for machine in simulation.machines:
        if (way := (fault.amount + machine.number) % 4) < 2:
            machine.stop()
        else:
            machine.end(power=way == 2)
        _start_later(
            simulation, machine, simulation.now + fault.span // (2 if machine is first else 1)
        )


def _inject_into_clock(
    simulation: FaultTargets, fault: PlannedFault, machine: Machine, until: Ns
) -> None:
    if fault.kind == "clock_jump":
        simulation.log_event(f"{machine.name}'s clock jumps forward by {fault.amount} ms")
        machine.clock.jump(simulation.now, fault.amount * MS)
        machine.clock_changed()
        return
    simulation.log_event(f"{machine.name}'s clock stops for {fault.span // MS} ms")
    machine.clock.stop(simulation.now)

    def resume(now: Ns) -> None:
        machine.clock.resume(now)
        machine.clock_changed()

    simulation.until_healed(until, resume)


def _silence(
    simulation: FaultTargets, fault: PlannedFault, machine: Machine, other: Machine
) -> None:
    if machine.process is None or machine.is_paused:
        return
    simulation.log_event(
        f"the providers of a new service on {machine.name} and {other.name} go silent"
    )
    commands = silent_providers(f"{fault.at}", (machine.name, other.name))
    machine.process.at(machine.clock.read(simulation.now))
    machine.process.writes.offer(encode_part(commands), AnyOutcome(), 0)
    machine.settle()


def _inject_into_network(
    simulation: FaultTargets, fault: PlannedFault, machine: Machine, other: Machine, until: Ns
) -> None:
    network, source, target = simulation.network, machine.number, other.number
    rest = [each.number for each in simulation.machines if each is not machine]
    both: tuple[Link, ...] = ((source, target), (target, source))
    duration = f"{fault.span // MS} ms"
    if fault.kind in ("clog", "slow"):
        simulation.log_event(
            f"network fault {fault.kind} from m{source} to m{target} for {duration}"
        )
        if fault.kind == "clog":
            simulation.until_healed(until, network.clog((source, target)))
        else:
            simulation.until_healed(until, network.slow_down((source, target), fault.amount * MS))
        return
    links: tuple[Link, ...]
    match fault.kind:
        case "isolate":
            links = tuple(link for n in rest for link in ((source, n), (n, source)))
        case "drop_inbound":
            links = tuple((n, source) for n in rest)
        case "drop_outbound":
            links = tuple((source, n) for n in rest)
        case "cut":
            links = both
        case "cut_one_way":
            links = ((source, target),)
        case "minority":
            members = [
                m.number for m in simulation.machines if m.nid in simulation.oracle.epoch.members
            ]
            other_members = [n for n in members if n != source]
            few = other_members[fault.amount % max(1, len(other_members)) :][
                : (len(members) - 1) // 2 - 1
            ]
            minority = [source, *(few if fault.amount % 3 else ())]
            outside = [n for n in range(len(simulation.machines)) if n not in minority]
            links = tuple(link for a in minority for b in outside for link in ((a, b), (b, a)))
        case "bridge":
            links = tuple((a, b) for a in rest for b in rest if a != b)
        case _:
            side = [n for n in range(len(simulation.machines)) if fault.amount >> n & 1]
            far = [n for n in range(len(simulation.machines)) if n not in side]
            links = tuple(link for a in side for b in far for link in ((a, b), (b, a)))
    simulation.log_event(f"network fault {fault.kind} (m{source}, m{target}) for {duration}")
    if fault.amount % 2:
        simulation.refuse_links(
            links
        )  # Like a firewall, this makes the peers appear to have exited.
    join = network.cut_links(links)

    def heal(now: Ns) -> None:
        join(now)
        simulation.restore_links(links)

    simulation.until_healed(until, heal)


def _operate(
    simulation: FaultTargets, fault: PlannedFault, machine: Machine, other: Machine
) -> None:
    match fault.kind:
        case "transfer":
            leader = simulation.operator.leader()
            if leader is None or leader.process is None or leader.is_paused:
                return
            target = machine if machine is not leader else other
            if target.nid not in simulation.oracle.epoch.members:
                return
            simulation.log_event(
                f"the operator transfers leadership from {leader.name} to {target.name}"
            )
            local = leader.clock.read(simulation.now)
            leader.process.at(local).transfer(local, target.nid)
            leader.settle()
        case "snapshot":
            if machine.process is not None and not machine.is_paused and machine.process.snapshot():
                machine.settle()
        case "switch" | "grow" | "shrink" | "swap":
            simulation.log_event(f"the operator queues a {fault.kind} change")
            simulation.operator.change(OperatorChange(fault.kind, fault.other + 1))
        case _:
            raise AssertionError(f"Unknown operator action {fault.kind!r}.")


def _start_later(simulation: FaultTargets, machine: Machine, at: Ns) -> None:
    def start(_: Ns) -> None:
        if not machine.is_up and not machine.is_gone:
            machine.start()

    simulation.until_healed(at, start)


def may_lose(simulation: FaultTargets, machine: Machine) -> bool:
    """Return True if a quorum of intact disks would remain after damaging this disk."""
    oracle = simulation.oracle
    if machine.nid not in oracle.nodes:
        return True
    number = oracle.epoch.number
    while True:
        epoch = oracle.epochs[number]
        if machine.nid in epoch.members:
            lost = sum(
                nid == machine.nid or nid not in oracle.nodes or oracle.nodes[nid].has_lost
                for nid in epoch.members
            )
            if 2 * lost >= len(epoch.members):
                return False
        if oracle.commit >= epoch.first or number == min(oracle.epochs):
            return True
        number -= 1
