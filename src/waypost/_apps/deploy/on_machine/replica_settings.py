"""Chooses the command, the ports and the files of each replica of a new version.

A replica's unit runs ``waypost run`` with saved copies of the application's file and of the
program's variables, so that a later edit in the release folder has no effect.
"""

import sys
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from waypost._apps.deploy import systemd_host as host
from waypost._apps.deploy import units
from waypost._apps.deploy.messages import AcceptedVersion
from waypost._apps.deploy.on_machine import env_files, neighbors, reread_values
from waypost._apps.deploy.on_machine.survey import ReleaseFolder, variables_of
from waypost._apps.deploy.on_machine.unit_files import UnitFiles, marked_units
from waypost._apps.deploy.on_machine.volumes import Volumes
from waypost._apps.deploy.state import MachineState
from waypost._apps.deploy.units import Mark, UnitSpec
from waypost._apps.file import order, program_checks
from waypost._apps.file.files import DEFAULT_FILE
from waypost._apps.file.local_programs import LocalProgram
from waypost._apps.file.private_ports import PROXY_PORTS_VARIABLE
from waypost._apps.file.programs import FileProgram
from waypost._apps.file.saved_variables import saved_text
from waypost._apps.file.schedules import AWAITED_VARIABLE
from waypost._apps.file.variables import expanded
from waypost._base.os.cache_files import is_own_entry
from waypost._base.protocol.access.identities import covers_service
from waypost._base.protocol.native.applications import instance_id_of
from waypost.errors import Invalid


class ReplicaSettings:
    """Builds the ``UnitSpec`` for each replica of a release's programs on this machine."""

    def __init__(
        self,
        release: ReleaseFolder,
        machine: str,
        root: Path,
        files: UnitFiles,
        state: MachineState,
        volumes: Volumes,
    ) -> None:
        self._release = release
        self._machine = machine
        self._root = root
        self._files = files
        self._state = state
        self._volumes = volumes

    def save_files(self, name: str, version: str) -> None:
        """Copy the definition of a version, so that no edit takes effect without a deploy."""
        account = self._files.account(name)
        env_text = saved_text(self._release.programs[name].from_env_file)
        host.write_file(
            self._state.saved_file(name, version, "toml"), self._release.text, 0o640, account
        )
        host.write_file(self._state.saved_file(name, version, "env"), env_text, 0o640, account)
        reread_values.mark(self._state, name, version)

    def write_permanent_unit(self, unit: str, spec: UnitSpec) -> None:
        """Write the unit of an accepted replica, and its timer if it has a schedule."""
        mark = spec.mark
        file = self._files.directory / unit

        if spec.kind == "job" and not spec.is_scheduled:
            self.save_unit(spec)  # A one-time job's unit is removed after its run.
            return

        host.write_file(file, units.service_text(spec, is_trial=False))
        if schedule := self._release.programs[mark.program].times:
            timer_mark = Mark(mark.source, mark.program, mark.version, namespace=mark.namespace)
            host.write_file(file.with_suffix(".timer"), units.timer_text(timer_mark, schedule))

    def save_unit(self, spec: UnitSpec) -> None:
        """Keep the settings of a version that has no installed unit, for ``waypost exec``."""
        file = self._state.saved_file(spec.mark.program, spec.mark.version, "unit")
        host.write_file(file, units.service_text(spec, is_trial=False), 0o600)

    def unit_spec(
        self,
        name: str,
        described: AcceptedVersion,
        unit: str,
        number: int,
        own_ports: Sequence[int] = (),
    ) -> UnitSpec:
        """Return the settings of a replica's unit, choosing its ports.

        ``number`` counts from 1. The replica keeps ``own_ports``, which its existing unit has.
        """
        program = self._release.programs[name]
        folder = Path(described.folder)
        options = ["--file", str(folder / DEFAULT_FILE), "--version", described.version]
        volume_user = self._volumes.user_of(name)
        account = self._files.account(name)
        variables = variables_of(folder, self._release.python_folder, account, program, volume_user)
        variables |= self._java_home(name, variables)
        fixed_ports = list(program_checks.fixed_ports(program))
        ports = [port for _, port in fixed_ports]
        loopback_ports = [port for key, port in fixed_ports if key.startswith("upstreams.")]
        machine_ports = list[int]()

        if program.environment:
            options += "--namespace", program.environment

        if program.kind == "service":
            # Callers cannot learn another port while the registry is down, so the unit fixes it.
            port = program.options.get("port") or self._free_port(ports, own_ports)
            ports.append(port)
            variables["PORT"] = str(port)
            if program.mtls == "enforced":
                # With mtls_port, the program may listen on all addresses.
                (machine_ports if "mtls_port" in program.options else loopback_ports).append(port)
            machine = described.machine or self._machine
            options += "--id", instance_id_of(machine, described.version, number)

        if not described.runs_once:
            options += "--confirmation", str(self._state.confirmation_file(name, described.version))

        if described.is_scheduled and (services := self._awaited_services(program)):
            variables[AWAITED_VARIABLE] = ",".join(services)

        if program.options.get("mtls_port") == 0:  # 0 stands for any free port.
            mtls_port = self._free_port(ports, own_ports)
            ports.append(mtls_port)
            options += "--mtls-port", str(mtls_port)

        proxy_ports = list[int]()
        for _ in range(_count_proxy_ports(program)):
            proxy_ports.append(self._free_port([*ports, *proxy_ports], own_ports))
        if proxy_ports:
            variables[PROXY_PORTS_VARIABLE] = ",".join(map(str, proxy_ports))

        mark = Mark(
            source=self._release.source,
            program=name,
            version=described.version,
            ports=(*ports, *proxy_ports),
            proxy_ports=tuple(proxy_ports),
            loopback_ports=(*loopback_ports, *proxy_ports),
            machine_ports=tuple(machine_ports),
            runs_to_end=program.kind == "job",
            job_key=described.job_key,
            namespace=self._release.namespace,
            is_singleton=program.is_singleton,
        )
        return UnitSpec(
            mark=mark,
            kind=program.kind,
            is_scheduled=described.is_scheduled,
            has_data=described.has_data,
            folder=described.folder,
            command=(sys.executable, "-P", "-m", "waypost", "run", *options, program.name),
            variables=variables,
            token_file=str(self._state.token_file(name)),
            saved_files=self._saved_files(name, described),
            after=tuple(self._predecessors(name, described)),
            stop_s=program.stop_s,
            volume_user=volume_user,
            writable_paths=self._volumes.mounts_of(name, unit, folder),
            success_files=self._state.successes.files_of(unit) if described.runs_once else None,
            memory_bytes=program.memory_bytes,
        )

    def _awaited_services(self, job: LocalProgram) -> list[str]:
        """Return the release's services that a job calls, without the paused ones."""
        callees = order.callees_of(job, {})

        services = list[str]()
        for service, program in self._release.configuration.programs.items():
            is_called = program.kind == "service" and covers_service(callees, service)
            if is_called and not self._is_paused(program):
                services.append(service)
        return services

    def _is_paused(self, program: FileProgram) -> bool:
        try:
            return expanded(str(program.table.replicas), self._release.env_variables) == "0"
        except Invalid:  # Only the program's own machines need the variable.
            return False

    def _java_home(self, name: str, variables: dict[str, str]) -> dict[str, str]:
        """Return the variable that makes ``$HOME`` Java's home, if /etc/passwd names another.

        That entry cannot change while the user has a process, and a volume's programs share it.
        """
        listed = host.home_of(variables["USER"])
        own_env = self._release.programs[name].table.env or {}
        if listed in {"", variables["HOME"]} or "-Duser.home=" in str(own_env):
            return {}

        option = f"-Duser.home={variables['HOME']}"
        if listed == variables["CACHE_DIRECTORY"]:  # Java may have kept files there so far.
            texts = [text for _, _, text in marked_units(self._files.directory)]
            texts += [file.read_text("utf-8") for file in self._state.directory.glob("*.unit")]
            has_moved = any(f"={option}\n" in text for text in texts)
            entries = (self._root / listed.lstrip("/")).glob("*")
            if not has_moved and not all(map(is_own_entry, entries)):
                return {}

        is_taken = "JAVA_TOOL_OPTIONS" in own_env
        return {"JDK_JAVA_OPTIONS" if is_taken else "JAVA_TOOL_OPTIONS": option}

    def _saved_files(self, name: str, described: AcceptedVersion) -> dict[str, str]:
        """Return the copy that a version sees in place of each file of its release."""
        folder = Path(described.folder)
        toml_copy = self._state.saved_file(name, described.version, "toml")
        env_copy = self._state.saved_file(name, described.version, "env")

        copies = {str(folder / DEFAULT_FILE): str(toml_copy)}
        for file in env_files.replaced_in(folder, self._release.programs[name].environment):
            copies[str(file)] = str(env_copy)
        return copies

    def _predecessors(self, name: str, described: AcceptedVersion) -> Iterator[str]:
        """Yield the units that start before a version, and stop after it."""
        for unit, mark in self._files.marks().items():
            # A run of a job's earlier version may still be going on.
            if mark.program == name and mark.runs_to_end and mark.version != described.version:
                yield unit

        # A program with data, such as a database, must stop after its clients. Other prerequisites
        # get no order, because the units of two releases together could then form a cycle.
        if not described.has_data:
            for prerequisite in described.prerequisites:
                if self._release.specs[prerequisite].has_data:
                    yield self._files.target(prerequisite)

    def _free_port(self, taken: Collection[int], own_ports: Sequence[int]) -> int:
        """Return the replica's next own port, or else one that no unit and no program has."""
        for port in own_ports:
            if port not in taken:
                return port

        return neighbors.free_port(self._root, taken)


def _count_proxy_ports(program: LocalProgram) -> int:
    """Return an upper bound for the upstreams in variables, each of which may name several."""
    return sum(value.lower().count(".waypost") for value in program.upstreams.values())
