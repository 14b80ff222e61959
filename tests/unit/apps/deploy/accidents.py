"""What happens to the machines and the registry of a history between its deploys."""

import random
from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from tests.unit.apps.deploy.oracle import Memory, Oracle
from tests.unit.apps.deploy.supervised import MACHINES, SupervisedFleet, SupervisedHost
from waypost._apps.deploy.planning import record as records
from waypost._apps.deploy.state import stored_copies
from waypost._base.protocol.native.applications import ApplicationRecord


class _Backup(NamedTuple):
    record: ApplicationRecord | None
    tokens: dict[tuple[str, str], str]
    memory: Memory


class Accidents:
    """Performs the steps, writes them to the history's log, and tells the oracle."""

    def __init__(
        self, fleet: SupervisedFleet, oracle: Oracle, generator: random.Random, log: list[str]
    ) -> None:
        self._fleet = fleet
        self._oracle = oracle
        self._random = generator
        self._log = log

        self._backups = list[_Backup]()
        self._names = {name: {name} for name in MACHINES}
        """The host names under which each machine's programs may be known."""
        self._originals = dict[str, str]()
        """The serial of the original of each twin, which is a copy with the same name or id."""

    @property
    def weights(self) -> dict[Callable[[], None], float]:
        return {
            self._lose_machine: 2,
            self._return_machine: 3,
            self.rename_machine: 1,
            self._replace_machine: 0.7,
            self._copy_machine: 1.3,
            self._change_nodes: 1.2,
            self._lose_quorum: 0.5,
            self.back_up: 1,
            self._restore: 1.5,
            self._restore_foreign: 0.5,
        }

    # Lost machines

    def _lose_machine(self) -> None:
        host = self._any_machine()
        if self._random.random() < 0.5:
            self._log.append(f"{host.name} loses its power")
            host.cut_power()
        else:
            self._log.append(f"{host.name} is cut off")
            host.disconnect()

    def _return_machine(self) -> None:
        lost = [name for name, host in self._fleet.machines.items() if not host.is_connected]
        if lost:
            self.bring_back(self._random.choice(lost))

    def bring_back(self, name: str) -> None:
        self._log.append(f"{name} returns")
        host = self._fleet.machines[name]
        if not host.is_on:
            # If it is not reachable at first, it has only its own stale node.
            host.is_reachable = self._random.random() < 0.5
            host.boot()

        host.is_reachable = True
        self._oracle.check()

    def reboot_all(self) -> None:
        for host in self._fleet.connected:
            self._log.append(f"{host.name} boots")
            host.boot()

    # New names and new machines

    def rename_machine(self) -> None:
        self._rename(self._any_machine())

    def _rename(self, host: SupervisedHost) -> None:
        self._oracle.note_rename(host)
        host.host_name = self._fleet.new_name()
        self._names[host.name].add(host.host_name)
        self._log.append(f"{host.name} is renamed to {host.host_name}")

    def _replace_machine(self) -> None:
        host = self._any_machine()
        name = self._name_for_successor(host)
        self._log.append(f"{host.name} is replaced by an empty {name}")
        self._install(host, name, None, keeps_id=False)

    def _copy_machine(self) -> None:
        host = self._any_machine()
        others = [other for other in self._fleet.machines.values() if other is not host]
        originals = [other for other in others if not other.is_copy]
        if not originals:
            return

        original = self._random.choice(originals)
        kept = self._random.choice(["nothing", "nothing", "name", "id"])
        name = original.host_name if kept == "name" else self._name_for_successor(host)
        self._log.append(f"{host.name} is replaced by {name}, a copy of {original.name} ({kept})")

        self._install(host, name, original, keeps_id=kept == "id")
        self._names[host.name] |= self._names[original.name]
        if kept != "nothing" or name in self._names[original.name]:
            self._originals[host.name] = original.serial

    def _name_for_successor(self, host: SupervisedHost) -> str:
        is_reused = self._random.random() < 0.5 and host.name not in self._originals
        return host.host_name if is_reused else self._fleet.new_name()

    def _install(
        self, host: SupervisedHost, name: str, original: SupervisedHost | None, *, keeps_id: bool
    ) -> None:
        self._oracle.forget_machine(host.name)
        self._originals.pop(host.name, None)
        self._names[host.name] = {name}

        host.cut_power()
        self._fleet.set_node(host, is_present=host.has_node)
        if original and (keeps_id or name in self._names[original.name]):
            self._oracle.note_twin(host.name, original)
        host.become_new(name, original, keeps_id=keeps_id)

    def prepare_twins(self, machines: list[str]) -> None:
        """Do what the user must do about the twins before a deploy to some machines.

        Two machines cannot have one name. A twin would pass for its original, unless that takes
        part under its old name.
        """
        unrenamed = [name for name in machines if len(self._names[name]) == 1]
        serials = {self._fleet.machines[name].serial for name in unrenamed}
        for name in sorted(self._originals.keys() & machines):
            host = self._fleet.machines[name]
            others = [other for other in self._fleet.machines.values() if other is not host]
            is_alone = host.is_copy and self._originals[name] not in serials

            if is_alone or any(host.host_name in self._names[other.name] for other in others):
                self._rename(host)
            if is_alone:
                self._log.append(f"{name} gets its own id, and boots")
                host.set_id(host.serial)
                host.boot()
                del self._originals[name]

    def names_left_out(self, machines: list[str]) -> list[str]:
        """Return the names for --without, in a deploy to some machines."""
        left_out = [host.name for host in self._fleet.connected if host.name not in machines]
        names = set[str]().union(*(self._names[name] for name in left_out))
        return sorted(names - {self._fleet.machines[name].host_name for name in machines})

    # The registry

    def _change_nodes(self) -> None:
        """Add, remove or replace a machine's node, or replace all nodes one after another."""
        fleet = self._fleet
        nodes = [host for host in fleet.machines.values() if host.has_node]
        if not fleet.has_quorum:
            return

        if len(fleet.connected) == len(MACHINES) and self._random.random() < 0.6:
            self._log.append("all nodes are replaced")
            for host in nodes:
                fleet.set_node(host, is_present=True)
                self._oracle.check()
            fleet.replace_distant_node()
            return

        host = self._any_machine()
        is_present = nodes == [host] or self._random.random() < 0.5
        self._log.append(f"{host.name} gets {'a new' if is_present else 'no'} node")
        fleet.set_node(host, is_present=is_present)

    def _lose_quorum(self) -> None:
        self._log.append("the quorum is lost")
        self._fleet.set_quorum(is_present=False)

    def regain_quorum(self) -> None:
        if not self._fleet.has_quorum:
            self._log.append("the quorum returns")
            self._fleet.set_quorum(is_present=True)
            self._oracle.check()

    def back_up(self) -> None:
        self._log.append(f"backup {len(self._backups)}")
        registry = self._fleet.registry
        backup = _Backup(registry.record, dict(registry.tokens), self._oracle.back_up())
        self._backups.append(backup)

    def _restore(self) -> None:
        number = self._random.randrange(len(self._backups))
        backup = self._backups[number]
        host = self._restore_backup(backup.record, backup.tokens)

        self._log.append(f"{host.name} restores backup {number}")
        self._oracle.restore(backup.memory, host.name)

    def _restore_foreign(self) -> None:
        """Restore the backup of yet another cluster, which has just deployed the application."""
        number = round(self._fleet.now_s * 1000)
        source = self._fleet.m1.private.name
        record = ApplicationRecord(source=source, deploy=number, completed=number)
        record = replace(record, id=f"f00d{number}")
        host = self._restore_backup(record, {})

        self._log.append(f"{host.name} restores another cluster's backup")
        self._oracle.restore_foreign()

    def _restore_backup(
        self, record: ApplicationRecord | None, tokens: dict[tuple[str, str], str]
    ) -> SupervisedHost:
        """Do as ``waypost snapshot restore`` does on a machine with a node, and return that."""
        nodes = [host for host in self._fleet.machines.values() if host.has_node]
        host = self._random.choice([host for host in nodes if host.is_connected] or nodes)

        saved = {record.source: record} if record else {}
        merged = records.restored_records(stored_copies(host.root), saved)
        self._fleet.registry.record = merged[0] if merged else record
        self._fleet.registry.tokens = dict(tokens)
        return host

    def _any_machine(self) -> SupervisedHost:
        return self._fleet.machines[self._random.choice(MACHINES)]
