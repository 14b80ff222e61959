"""The operations that ``waypost deploy`` can request from a machine, where they run as root.

A machine that runs a registry node has an admin's access to the registry. Any other machine uses
the token in ``TOKEN_FILE``, which normally only lets it obtain the tokens of its own programs.
"""

import asyncio
import hashlib
import time
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace

from waypost._client import machine_tokens
from waypost._deploy import systemd_host, unit_health
from waypost._deploy.installation import Installation
from waypost._deploy.locks import ApplicationLock
from waypost._deploy.messages import (
    AcceptedVersion,
    Beginning,
    OngoingRun,
    Outcome,
    Survey,
    Trial,
    Verdict,
)
from waypost._deploy.registry import DeployRegistry
from waypost._deploy.survey import ReleaseFolder, read_release
from waypost._protocol.native.applications import (
    ApplicationRecord,
    ApplicationState,
    Departure,
    short_name,
)
from waypost._server.transport.operator_socket import find_operator_connection_string
from waypost.errors import Denied, Rejected, Unauthenticated

TOKEN_FILE: Final = Path("/etc/waypost.token")
"""The secret of a machine without a node."""


class _Access(NamedTuple):
    """This machine's rights in the registry."""

    is_admin: bool = False
    holder: str = ""
    """The identity with which the machine obtains its programs' tokens, or "" for an admin."""


class Machine:
    """This machine. ``open_release``, ``lock`` and ``survey`` come first, in this order.

    ``open_release`` sets ``_release`` and ``_installation``. ``survey`` sets ``_registry``, but
    only on a machine with an admin's access. Most other methods pass a request on to
    ``Installation``, ``unit_health`` or ``DeployRegistry``, which document it.
    """

    _release: ReleaseFolder
    _installation: Installation
    _registry: DeployRegistry

    def __init__(self, host_name: str, root: Path = Path("/")) -> None:
        self._name = short_name(host_name)
        self._root = root

        self._server = ""
        """The connection string for the registry, or "" if this machine needs none."""
        self._key = ""
        """The secret for the hashes in versions, or "" unless this machine is an admin."""
        self._has_begun = False
        """Whether ``begin`` was called and ``withdraw`` was not, so that trials may exist."""
        self._lock: ApplicationLock | None = None

    # Requests for any machine

    def open_release(self, folder: str, environment: str = "", is_removal: bool = False) -> str:
        """Read and check this machine's copy of the release, and return the machine's name."""
        systemd_host.require_systemd()
        self._release = read_release(folder, self._name, environment, is_removal=is_removal)
        self._installation = Installation(self._release, self._name, self._root)
        return self._name

    def lock(self, holder: str) -> None:
        """Keep other deploys of the application away, until ``close``."""
        self._lock = ApplicationLock(self._root, self._release.source)
        self._lock.acquire(holder, self._name)

    def survey(self) -> Survey:
        """Check the machine, without changing anything."""
        release = self._release
        installation = self._installation
        installation.check()
        access = self._check_access()

        survey = Survey(
            source=release.source,
            folder=str(release.path),
            file_digest=hashlib.sha256(release.text.encode()).hexdigest(),
            comparison=installation.state.manifests.compare(release.path),
            specs=release.specs,
            local={name: installation.local_spec(name) for name in release.programs},
            unused_variables=release.unused_variables,
            accepted=installation.accepted(),
            confirmed=installation.confirmed(),
            damaged=installation.damaged(),
            unrecorded_runs=installation.leftovers.unrecorded_runs(),
            holder=access.holder,
            namespace=release.namespace,
        )
        if not access.is_admin:
            return survey

        self._registry = DeployRegistry(self._server, release)
        # The stored key keeps the versions the same after a rotation of the cluster secret.
        self._key = installation.state.key() or self._registry.secret_for("deploy")
        return replace(
            survey,
            key=self._key,
            node_proof=self._registry.secret_for("copy of"),
            nodes=asyncio.run(self._registry.count_nodes()),
            time_ms=time.time_ns() // 1_000_000,
            copy=installation.state.copy(),
        )

    def begin(self, beginning: Beginning) -> dict[str, str]:
        """Undo an interrupted deploy, obtain the missing tokens, and run the accepted programs.

        Returns:
            The cause of each start or restart, such as "was not running", by program.
        """
        self._has_begun = True
        self._installation.begin(beginning, self._key)

        causes = dict[str, str]()
        for name in self._release.programs:
            is_new = asyncio.run(self._provide_token(name))
            if is_new and self._installation.restart(name):
                causes[name] = "needed a new token"

        for name in self._installation.start_stopped(beginning.confirmed):
            causes[name] = "was not running"
        return causes

    def start(self, name: str, version: str, job_key: str) -> None:
        self._installation.start(name, version, job_key)

    def fault(self, name: str) -> str:
        return unit_health.fault(self._installation.files, name)

    def is_starting(self, name: str) -> bool:
        return unit_health.is_starting(self._installation.files, name)

    def crash(self, name: str) -> str:
        return self._installation.crash(name)

    def trial(self, name: str) -> Trial:
        return self._installation.trial(name)

    def ongoing_runs(self, name: str) -> list[OngoingRun]:
        return unit_health.ongoing_runs(self._installation.files, name)

    def last_output(self, name: str) -> list[str]:
        return self._installation.last_output(name)

    def accept(self, name: str) -> AcceptedVersion:
        return self._installation.accept(name)

    def suspend(self, name: str) -> None:
        self._installation.suspend(name)

    def remove(self, name: str) -> None:
        self._installation.remove(name)

    def remove_remains(self) -> None:
        self._installation.remove_remains()

    def end_trials(self) -> list[str]:
        return self._installation.end_trials() if self._has_begun else []

    def finish_stop(self, name: str) -> list[str]:
        return self._installation.finish_stop(name)

    def store_copy(self, record: ApplicationRecord) -> None:
        self._installation.state.store_copy(record)

    def folders(self) -> list[str]:
        return self._installation.folders() + self._installation.folders_of_others()

    def withdraw(self) -> None:
        """End all trials, and run the accepted versions, except those with data that are moving."""
        if self._has_begun:
            self._has_begun = False
            self._installation.withdraw()

    def resume(self, names: list[str]) -> None:
        """Confirm and run some accepted programs, which no other machine runs in their place."""
        self._installation.resume(names)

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

    # Requests that only the first machine of a deploy gets, and passes on to the registry

    def read_record(self) -> ApplicationState:
        return asyncio.run(self._registry.read_record())

    def write_record(
        self, record: ApplicationRecord, after: int, departures: list[Departure]
    ) -> None:
        asyncio.run(self._registry.write_record(record, after, departures))

    def check_registry(self, rejected: dict[str, list[str]], without_mtls: list[str]) -> list[str]:
        return asyncio.run(self._registry.check(rejected, without_mtls))

    def foreign_callers(self, services: list[str]) -> dict[str, list[str]]:
        return asyncio.run(self._registry.foreign_callers(services))

    def forget_attempt(self, name: str, version: str, is_canary: bool) -> bool:
        return asyncio.run(self._registry.forget_attempt(name, version, is_canary=is_canary))

    def restart_rollout(self, name: str, version: str) -> None:
        asyncio.run(self._registry.restart_rollout(name, version))

    def prepare_registry(self, canaries: list[str]) -> None:
        asyncio.run(self._registry.prepare(canaries))

    def verdict(self, name: str, version: str, ids: list[str]) -> Verdict:
        return asyncio.run(self._registry.verdict(name, version, ids))

    def abort(self, name: str, version: str) -> None:
        asyncio.run(self._registry.abort(name, version))

    def cancel(self, name: str, version: str) -> None:
        asyncio.run(self._registry.cancel(name, version))

    def restore_registry(self, kept: list[str]) -> None:
        asyncio.run(self._registry.withdraw(kept))

    def finish_registry(self, versions: dict[str, list[str]]) -> Outcome:
        return asyncio.run(self._registry.finish(versions))

    def clear_registry(self, anyway: bool) -> None:
        asyncio.run(self._registry.clear(anyway=anyway))

    async def _provide_token(self, name: str) -> bool:
        """Store a valid token for a program, and return True if it is a new one."""
        state = self._installation.state
        stored = state.token(name)
        identity = self._release.identities[name]

        renewed = await machine_tokens.renewed(self._server, identity, stored) if stored else None
        if renewed:
            state.store_token(name, renewed)
            return False

        new_token = await machine_tokens.obtain_token(self._server, identity, self._name)
        state.store_token(name, new_token)
        return True

    def _check_access(self) -> _Access:
        """Return this machine's access to the registry, or raise an error if it lacks a grant."""
        needed = [self._release.identities[name] for name in self._release.programs]
        self._server = find_operator_connection_string()
        if not self._server:
            if not needed:
                return _Access()
            self._check_token_file(needed)
            self._server = f"@{TOKEN_FILE}"

        try:
            identity, allowed = asyncio.run(machine_tokens.deploy_rights(self._server))
        except Unauthenticated as error:
            raise Denied(f"The registry refuses {TOKEN_FILE}. {error.message}") from None
        if allowed is None:  # An admin is not limited to a list of programs.
            return _Access(is_admin=True)

        missing = [name for name in needed if name not in allowed]
        if missing:
            raise Denied(
                f"This machine may not run {', '.join(missing)}. On a node's machine, run "
                f"'waypost allow {identity} --add {_deploy_grants(missing)}'."
            )
        return _Access(holder=identity)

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


def _deploy_grants(programs: list[str]) -> str:
    return " ".join(f"--deploy {name}" for name in programs)
