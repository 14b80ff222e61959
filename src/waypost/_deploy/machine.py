"""The operations that the command can request from a machine, where they run as root."""

import asyncio
import hashlib
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import IO, Final

from waypost._client import machine_tokens
from waypost._deploy import systemd_host
from waypost._deploy.installation import Installation
from waypost._deploy.messages import Outcome, Survey, Trial, Verdict
from waypost._deploy.registry import DeployRegistry
from waypost._deploy.survey import ReleaseFolder, local_spec_of, read_release, short_name
from waypost._os.terminal import warn
from waypost._server.transport.operator_socket import find_operator_connection_string
from waypost.errors import Denied, Rejected, Unauthenticated

TOKEN_FILE: Final = Path("/etc/waypost.token")
"""The secret of a machine without a node."""
_LOCK_FILE: Final = Path("/run/waypost-deploy.lock")
_LOCK_S: Final = 120.0
"""How long to wait for another deploy. An interrupted one may need that long to end."""
_LOCK_POLL_S: Final = 0.5
"""The pause between two attempts to take the lock, which adds little to the wait."""
_REJECTIONS_MAX: Final = 10
"""The number of earlier rejections to remember for a service, which is that of the registry."""


class Machine:
    """This machine. ``survey`` comes first, and only a machine with a node has ``registry``."""

    _release: ReleaseFolder
    _installation: Installation
    _registry: DeployRegistry

    def __init__(self, host_name: str, root: Path = Path("/")) -> None:
        self._name = short_name(host_name)
        self._root = root

        self._server = ""
        self._key = ""
        self._has_begun = False
        self._lock: IO[bytes] | None = None

    # Requests for any machine

    def survey(self, folder: str, is_dry: bool, leaves_data: list[str]) -> Survey:
        """Check the machine and its copy of the release, without changing anything."""
        systemd_host.require_systemd()
        if not is_dry:
            self._take_lock()

        release = read_release(folder, self._name)
        self._release = release
        self._installation = Installation(release, self._name, self._root)
        self._installation.check(leaves_data)

        is_admin = self._check_access()
        self._registry = DeployRegistry(self._server, release)
        nodes = 0
        if is_admin:
            # The stored key keeps the versions the same after a rotation of the cluster secret.
            self._key = self._installation.key() or self._registry.version_key()
            nodes = asyncio.run(self._registry.count_nodes())

        return Survey(
            machine=self._name,
            source=release.source,
            file_digest=hashlib.sha256(release.text.encode()).hexdigest(),
            key=self._key,
            nodes=nodes,
            specs=release.specs,
            local={name: local_spec_of(release, name) for name in release.programs},
            accepted=self._installation.accepted(),
            histories=self._installation.histories(),
            placement=self._installation.note("placement"),
            unused_variables=release.unused_variables,
        )

    def begin(self) -> None:
        """Undo an interrupted deploy, and obtain the tokens that the programs lack."""
        self._has_begun = True
        self._installation.begin(self._key)

        for name in self._release.programs:
            asyncio.run(self._provide_token(name))

    def start(self, name: str, version: str) -> list[str]:
        return self._installation.start(name, version)

    def trial(self, name: str) -> Trial:
        return self._installation.trial(name)

    def last_output(self, name: str) -> list[str]:
        return self._installation.last_output(name)

    def accept(self, name: str) -> None:
        self._installation.accept(name)

    def suspend(self, name: str) -> None:
        self._installation.suspend(name)

    def remove(self, name: str) -> None:
        self._installation.remove(name)

    def store_placement(self, name: str, machines: tuple[str, ...]) -> None:
        self._installation.store_note("placement", name, machines)

    def store_rejection(self, name: str, version: str) -> None:
        earlier = self._installation.note("rejected").get(name, ())
        self._installation.store_note("rejected", name, (*earlier[-_REJECTIONS_MAX:], version))

    def folders(self) -> list[str]:
        """Return the release folders that a boot needs."""
        versions = self._installation.accepted().values()
        return sorted({accepted.folder for accepted in versions if not accepted.runs_once})

    def withdraw(self) -> None:
        """End all trials, and run the accepted versions, except those with data that are moving."""
        if self._has_begun:
            self._has_begun = False
            self._installation.withdraw()

    def resume(self) -> None:
        """Run those too, because no other machine has a trial."""
        self._installation.resume()

    # Requests for the first machine, which applies the file

    def check_registry(self, versions: dict[str, list[str]], without_mtls: list[str]) -> list[str]:
        seen = self._installation.note("rejected")

        rejected = dict[str, list[str]]()
        for name, new_versions in versions.items():
            rejected[name] = [version for version in seen.get(name, ()) if version in new_versions]
        return asyncio.run(self._registry.check(rejected, without_mtls))

    def forget_attempt(self, name: str, version: str, is_canary: bool) -> None:
        asyncio.run(self._registry.forget_attempt(name, version, is_canary=is_canary))

    def prepare_registry(self, canaries: list[str]) -> None:
        asyncio.run(self._registry.prepare(canaries))

    def verdict(self, name: str, version: str, ids: list[str]) -> Verdict:
        return asyncio.run(self._registry.verdict(name, version, ids))

    def abort(self, name: str, version: str) -> None:
        asyncio.run(self._registry.abort(name, version))

    def restore_registry(self, kept: list[str]) -> None:
        asyncio.run(self._registry.withdraw(kept))

    def finish_registry(self, versions: dict[str, list[str]]) -> Outcome:
        return asyncio.run(self._registry.finish(versions))

    def _take_lock(self) -> None:
        assert sys.platform != "win32"
        import fcntl

        _LOCK_FILE.touch(0o600)  # A user who could open the file could also lock it.
        self._lock = _LOCK_FILE.open("rb")

        deadline_s = time.monotonic() + _LOCK_S
        has_warned = False
        while time.monotonic() < deadline_s:
            with suppress(BlockingIOError):
                fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return

            if not has_warned:
                has_warned = True
                warn(f"{self._name}: Waiting for another deploy to end.")
            time.sleep(_LOCK_POLL_S)
        raise Rejected("Another deploy is running. Run the command again when it has ended.")

    async def _provide_token(self, name: str) -> None:
        stored = self._installation.token(name)
        renewed = stored and await machine_tokens.renewed(self._server, name, stored)
        if renewed:
            self._installation.store_token(name, renewed, is_new=False)
        else:
            obtained = await machine_tokens.obtain_token(self._server, name, self._name)
            self._installation.store_token(name, obtained, is_new=True)

    def _check_access(self) -> bool:
        """Return True if this machine is an admin. Raise an error if it lacks a grant."""
        needed = list(self._release.programs)
        self._server = find_operator_connection_string()
        if not self._server:
            if not needed:
                return False
            self._check_token_file(needed)
            self._server = f"@{TOKEN_FILE}"

        try:
            identity, allowed = asyncio.run(machine_tokens.may_deploy(self._server))
        except Unauthenticated as error:
            raise Denied(f"The registry refuses {TOKEN_FILE}. {error.message}") from None
        if allowed is None:
            return True

        missing = [name for name in needed if name not in allowed]
        if missing:
            raise Denied(
                f"This machine may not run {', '.join(missing)}. On a node's machine, run "
                f"'waypost allow {identity} --add {_deploy_grants(missing)}'."
            )
        return False

    def _check_token_file(self, programs: list[str]) -> None:
        if not TOKEN_FILE.exists():
            raise Rejected(
                "No secured node runs on this machine. Start one with 'waypost serve --install'. "
                f"Or, on a node's machine, run 'waypost allow {self._name} "
                f"{_deploy_grants(programs)} --output FILE', and copy FILE to {TOKEN_FILE} here."
            )

        status = TOKEN_FILE.stat()
        if status.st_mode & 0o077 or status.st_uid != 0:
            raise Rejected(f"The programs might read {TOKEN_FILE}. Give it to root, with mode 600.")


def _deploy_grants(programs: list[str]) -> str:
    return " ".join(f"--deploy {name}" for name in programs)
