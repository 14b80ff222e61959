"""The operations that ``waypost deploy`` can request from a machine, where they run as root.

A deploy sends its requests in this order:

1. ``open_release``, ``lock`` and ``survey``, which change no program.
2. ``begin``.
3. For each program: ``prepare``, ``start``, ``trials`` until the result is known, ``accept``,
   and ``finish_stop`` until the old version has stopped.
4. After a failure: ``end_trials``, ``finish_stop`` and ``withdraw``.

The methods that only forward are documented where they lead. They give each request the types that
``requests`` decodes.

A machine that runs a registry node has an admin's access to the registry. Any other machine uses
the token in ``TOKEN_FILE``, which normally only lets it obtain the tokens of its own programs.
"""

import asyncio
import hashlib
import socket
import time
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace

from waypost._apps.deploy import needrestart, systemd_host
from waypost._apps.deploy.messages import (
    AcceptedVersion,
    ActiveRun,
    Beginning,
    Due,
    OngoingRun,
    Outcome,
    Survey,
    Trial,
    Verdict,
)
from waypost._apps.deploy.on_machine import migration
from waypost._apps.deploy.on_machine.installation import Installation
from waypost._apps.deploy.on_machine.locks import ApplicationLock
from waypost._apps.deploy.on_machine.registry_client import DeployRegistry
from waypost._apps.deploy.on_machine.survey import ReleaseFolder, read_release
from waypost._apps.deploy.state import STATE_NAME
from waypost._apps.file.program_checks import ambiguous_word
from waypost._apps.file.programs import Shipped
from waypost._base.net.operator_socket import find_operator_connection_string
from waypost._base.protocol.native.applications import (
    ApplicationRecord,
    ApplicationState,
    Departure,
    short_name,
)
from waypost._base.protocol.native.diagnostics import RecentCalls
from waypost._client import machine_tokens
from waypost.errors import Denied, Rejected, Unauthenticated

# The file with the secret of a machine without a node.
TOKEN_FILE: Final = Path("/etc/waypost.token")

# The label that derives the key for the hashes in versions from the cluster secret.
VERSION_KEY_PURPOSE: Final = "deploy"

# The label that derives the secret with which a machine proves that it has a node, and may be
# trusted.
_NODE_PROOF_PURPOSE: Final = "copy of"


class _Access(NamedTuple):
    """This machine's rights in the registry."""

    is_admin: bool = False

    # The identity with which the machine obtains its programs' tokens, or "" for an admin.
    token_holder: str = ""


class Machine:
    """This machine. Each public method is a request, and an argument ``name`` is a program.

    ``open_release`` sets ``_release`` and ``_installation``. ``survey`` sets ``_server``, and on a
    machine with an admin's access also ``_registry``.
    """

    _release: ReleaseFolder
    _installation: Installation
    _registry: DeployRegistry

    def __init__(self, host_name: str, root: Path = Path("/")) -> None:
        self._name = short_name(host_name)
        self._root = root

        self._server = ""  # The registry's connection string, or "" if this machine needs none.

        # Whether `begin` was called and `withdraw` was not, so that trials may exist.
        self._has_begun = False

        self._lock: ApplicationLock | None = None
        self._source = ""
        self._shipped: Shipped | None = None  # The variables of a deploy with `--from`.

    # Preparing a deploy

    def open_release(
        self,
        folder: str,
        environment: str = "",
        is_removal: bool = False,
        placements: dict[str, tuple[str, ...]] | None = None,
    ) -> str:
        """Read and check this machine's copy of the release, and return the machine's name."""
        systemd_host.require_systemd()
        self._release = read_release(
            folder,
            self._name,
            environment,
            is_removal=is_removal,
            shipped=self._shipped,
            root=self._root,
            placements=placements,
        )
        if placements and self._shipped:
            _require_variables(self._release, self._shipped)
        self._source = self._release.source
        self._installation = Installation(self._release, self._name, self._root)
        return self._name

    def lock(self, description: str) -> None:
        """Keep other deploys away until ``close``. Their error shows this one's description."""
        self._lock = ApplicationLock(self._root, self._source)
        self._lock.acquire(description, self._name)

    def survey(self, members: tuple[str, ...] = ()) -> Survey:
        """Check and describe the machine, and find out how it can access the registry.

        ``members`` has the addresses from the lead's survey, for a machine without a node.
        """
        release = self._release
        installation = self._installation
        inheritance = installation.inheritance()
        installation.check()
        self._server = self._find_server(members)
        access = self._check_access()
        ambiguities = (ambiguous_word(program, {}) for program in release.programs.values())

        survey = Survey(
            source=release.source,
            folder=str(release.path),
            file_digest=hashlib.sha256(release.text.encode()).hexdigest(),
            comparison=installation.state.manifests.compare(release.path),
            specs=release.specs,
            local={name: installation.local_spec(name) for name in release.programs},
            unused_variables=release.unused_variables,
            accepted=installation.accepted.versions(),
            confirmations=installation.accepted.confirmations(),
            damaged=installation.accepted.damaged(),
            unrecorded_runs=installation.unrecorded_runs(),
            unrecorded_successes=installation.unrecorded_successes(),
            token_holder=access.token_holder,
            namespace=release.namespace,
            machine_id=installation.machine_id,
            uprooted=installation.accepted.uprooted(),
            unused_volumes=installation.unused_volumes(),
            inheritance=inheritance,
            is_folder_old=migration.predates(release.path, inheritance),
            new_release_errors=tuple(filter(None, ambiguities)),
        )
        if not access.is_admin:
            return survey

        self._registry = DeployRegistry(self._server, release)
        # The stored key keeps the versions the same after a rotation of the cluster secret.
        version_key = installation.state.key() or self._registry.secret_for(VERSION_KEY_PURPOSE)
        return replace(
            survey,
            version_key=version_key,
            node_proof=self._registry.secret_for(_NODE_PROOF_PURPOSE),
            nodes=asyncio.run(self._registry.count_nodes()),
            members=asyncio.run(self._registry.members()),
            time_ms=time.time_ns() // 1_000_000,
            record_copy=installation.state.record_copy(),
        )

    def has_addresses(self, hosts: list[str]) -> bool:
        """Return True if all of some IP addresses belong to this machine."""
        try:
            for host in hosts:
                family = socket.AF_INET6 if ":" in host else socket.AF_INET
                socket.create_server((host, 0), family=family).close()
        except OSError:
            return False
        return True

    def begin(self, beginning: Beginning) -> dict[str, str]:
        """Undo an interrupted deploy, obtain the missing tokens, and run the accepted programs.

        Returns:
            The cause of each start or restart, such as "was not running", by program.
        """
        self._has_begun = True
        needrestart.exclude_units(self._root)
        self._installation.begin(beginning)

        causes = dict[str, str]()
        for name in self._release.programs:
            if name in beginning.stale_tokens:
                self._installation.state.token_file(name).unlink(missing_ok=True)
            asyncio.run(self._provide_token(name))
            marker = self._unread_token_marker(name)
            if marker.exists() and self._installation.accepted.restart_for_token(name):
                causes[name] = "needed a new token"
            marker.unlink(missing_ok=True)

        for name in self._installation.accepted.repair_mounts(beginning.staying):
            causes[name] = "had lost a mount"
        for name in self._installation.accepted.try_start(beginning.staying):
            causes[name] = "was not running"
        return causes

    # Trying a new version

    def prepare(self, name: str, version: str, job_key: str) -> None:
        self._installation.prepare_trial(name, version, job_key)

    def start(self) -> None:
        self._installation.start_trials()

    def trial(self, name: str) -> Trial:
        return self._installation.trial_status(name)

    def trials(self) -> dict[str, Trial]:
        return self._installation.trial_statuses()

    def last_output(self, name: str) -> list[str]:
        return self._installation.last_output(name)

    def accept(self, names: list[str]) -> dict[str, AcceptedVersion]:
        return self._installation.accept(names)

    # Inspecting the accepted versions

    def accepted(self) -> dict[str, AcceptedVersion]:
        return self._installation.accepted.versions()

    def fault(self, name: str) -> str:
        return self._installation.accepted.fault(name)

    def is_starting(self, name: str) -> bool:
        return self._installation.accepted.is_starting(name)

    def crashes(self, names: list[str]) -> dict[str, str]:
        return self._installation.crashes_since_acceptance(names)

    def ongoing_runs(self, name: str) -> list[OngoingRun]:
        return self._installation.accepted.ongoing_runs(name)

    def due(self, name: str) -> Due:
        return self._installation.accepted.due(name)

    def folders(self) -> list[str]:
        """Return the release folders that are still in use, so that the user must keep them."""
        accepted = self._installation.accepted
        return accepted.folders() + accepted.folders_of_others()

    # Stopping and removing programs

    def suspend(self, name: str) -> None:
        self._installation.suspend(name)

    def resume(self, names: list[str]) -> None:
        self._installation.resume(names)

    def remove(self, name: str) -> None:
        self._installation.remove(name)

    def finish_stop(self, name: str) -> list[str]:
        return self._installation.finish_stop(name)

    def remove_remains(self) -> None:
        self._installation.remove_remains()

    # Undoing a failed deploy

    def end_trials(self) -> list[str]:
        return self._installation.end_trials() if self._has_begun else []

    def withdraw(self) -> None:
        """Remove all trials, and start the accepted versions again.

        A program whose data is to move to another machine is not started. That needs ``resume``.
        """
        if self._has_begun:
            self._has_begun = False
            self._installation.withdraw()

    # Events of the connection

    def note_heartbeat(self) -> None:
        if self._lock is not None:
            self._lock.note_heartbeat()

    def close(self) -> None:
        """Clean up after the command has ended, and let the next deploy begin."""
        try:
            self.withdraw()
        finally:
            if self._lock is not None:
                self._lock.release()

    # The record and the registry. Only machines with a node get ``store_copy``, and only the first
    # machine of a deploy gets the other requests. ``DeployRegistry`` has their details.

    def store_copy(self, record: ApplicationRecord) -> None:
        """Save a copy of the record here, in case the registry loses it."""
        self._installation.state.store_copy(record)

    def read_record(self) -> ApplicationState:
        """Return the record, and the programs that the registry sees running."""
        return asyncio.run(self._registry.read_record())

    def write_record(
        self, record: ApplicationRecord, after: int, departures: list[Departure]
    ) -> None:
        asyncio.run(self._registry.write_record(record, after, departures))

    def check_registry(self, rejected: dict[str, list[str]], without_mtls: list[str]) -> list[str]:
        return asyncio.run(self._registry.check(rejected, without_mtls))

    def foreign_callers(self, services: list[str]) -> dict[str, list[str]]:
        return asyncio.run(self._registry.foreign_callers(services))

    def splits(self) -> dict[str, dict[str, float]]:
        return asyncio.run(self._registry.splits())

    def set_split(self, name: str, shares: dict[str, float]) -> None:
        asyncio.run(self._registry.set_split(name, shares))

    def enforced_services(self, services: list[str]) -> list[str]:
        return asyncio.run(self._registry.enforced_services(services))

    def forget_attempt(self, name: str, version: str, is_canary: bool) -> bool:
        return asyncio.run(self._registry.forget_attempt(name, version, is_canary=is_canary))

    def restart_rollout(self, name: str, version: str) -> None:
        asyncio.run(self._registry.restart_rollout(name, version))

    def prepare_registry(self, canaries: list[str]) -> None:
        asyncio.run(self._registry.prepare(canaries))

    def verdict(self, name: str, version: str, ids: list[str]) -> Verdict:
        return asyncio.run(self._registry.verdict(name, version, ids))

    def active_run(self, service: str) -> ActiveRun | None:
        return asyncio.run(self._registry.active_run(service))

    def calls(self, name: str) -> RecentCalls | None:
        return asyncio.run(self._registry.calls(name))

    def abort(self, name: str, version: str) -> None:
        asyncio.run(self._registry.abort(name, version))

    def cancel(self, name: str, version: str) -> None:
        asyncio.run(self._registry.cancel(name, version))

    def restore_registry(self, kept: list[str]) -> None:
        asyncio.run(self._registry.restore(kept))

    def finish_registry(self, job_versions: dict[str, list[str]]) -> Outcome:
        return asyncio.run(self._registry.finish(job_versions))

    def clear_registry(self, anyway: bool) -> None:
        asyncio.run(self._registry.clear(anyway=anyway))

    # Tokens and access

    async def _provide_token(self, name: str) -> None:
        """Store a valid token for a program, and mark it as unread if it is a new one."""
        state = self._installation.state
        stored = state.token(name)
        identity = self._release.identities[name]

        renewed = await machine_tokens.renewed(self._server, identity, stored) if stored else None
        if renewed:
            state.store_token(name, renewed)
            return

        new_token = await machine_tokens.obtain_token(self._server, identity, self._name)
        self._unread_token_marker(name).touch()
        state.store_token(name, new_token)

    def _unread_token_marker(self, name: str) -> Path:
        """Return the file that says that a program must restart to read its token.

        It outlasts a deploy that is killed before the restart, but not a boot.
        """
        return self._root / "run" / STATE_NAME / f"{self._release.source}@{name}.unread"

    def _needed_identities(self) -> list[str]:
        """Return the identities of the programs that the release places on this machine."""
        return [self._release.identities[name] for name in self._release.programs]

    def _find_server(self, members: tuple[str, ...]) -> str:
        """Return the connection string for the registry, or "" if this machine needs none."""
        if node_server := find_operator_connection_string():
            return node_server

        needed = self._needed_identities()
        if not needed:
            return ""

        self._check_token_file(needed)
        return machine_tokens.with_members(f"@{TOKEN_FILE}", members)

    def _check_access(self) -> _Access:
        """Return this machine's access to the registry, or raise an error if it lacks a grant."""
        if not self._server:
            return _Access()

        try:
            identity, allowed = asyncio.run(machine_tokens.deploy_rights(self._server))
        except Unauthenticated as error:
            raise Denied(f"The registry refuses {TOKEN_FILE}. {error.message}") from None
        if allowed is None:  # An admin is not limited to a list of programs.
            return _Access(is_admin=True)

        missing = [name for name in self._needed_identities() if name not in allowed]
        if missing:
            raise Denied(
                f"This machine may not run {', '.join(missing)}. On a node's machine, run "
                f"'waypost allow {identity} --add {_deploy_grants(missing)}'."
            )
        return _Access(token_holder=identity)

    def _check_token_file(self, programs: list[str]) -> None:
        if not TOKEN_FILE.exists():
            raise Rejected(
                "No secured node runs on this machine. Start one with 'waypost serve --install'. "
                f"Or, on a node's machine, run 'waypost allow {self._name} "
                f"{_deploy_grants(programs)} --output FILE', and copy FILE to {TOKEN_FILE} here."
            )

        status = TOKEN_FILE.stat()
        is_open_to_others = bool(status.st_mode & 0o077)
        if is_open_to_others or status.st_uid != 0:
            raise Rejected(f"The programs might read {TOKEN_FILE}. Give it to root, with mode 600.")


def _require_variables(release: ReleaseFolder, shipped: Shipped) -> None:
    """Keep a program that has moved here from getting the default of a variable that is set."""
    unsent = set(shipped.names).difference(shipped.variables)
    for name in release.programs:
        program = release.configuration.programs[release.full_names[name]]
        if lacking := sorted(program.variable_names & unsent):
            raise Rejected(f"This machine lacks {', '.join(lacking)} for {name}. Add --env-file.")


def _deploy_grants(programs: list[str]) -> str:
    return " ".join(f"--deploy {name}" for name in programs)
