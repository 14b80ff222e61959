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
from waypost._deploy.survey import Release, local_of, read_release, short_name
from waypost._os.terminal import warn
from waypost._server.transport.operator_socket import find_operator_connection_string
from waypost.errors import Denied, Rejected, Unauthenticated

TOKEN_FILE: Final = Path("/etc/waypost.token")
"""The secret of a machine without a node."""
_LOCK_FILE: Final = Path("/run/waypost-deploy.lock")
_LOCK_S: Final = 120.0
"""How long to wait for another deploy. An interrupted one may need that long to end."""
_REJECTIONS_MAX: Final = 10
"""The number of earlier rejections to remember for a service, which is that of the registry."""


class Machine:
    """This machine. ``survey`` comes first, and only a machine with a node has ``registry``."""

    _release: Release
    _installation: Installation
    _registry: DeployRegistry

    def __init__(self, host_name: str, root: Path = Path("/")) -> None:
        self._name, self._root, self._server = short_name(host_name), root, ""
        self._has_begun, self._key = False, ""
        self._lock: IO[bytes] | None = None

    def survey(self, folder: str, is_dry: bool, leaves_data: list[str]) -> Survey:
        """Check the machine and its copy of the release, without changing anything."""
        systemd_host.require_systemd()
        if not is_dry:
            self._take_lock()
        self._release = release = read_release(folder, self._name)
        self._installation = installation = Installation(release, self._name, self._root)
        installation.check(leaves_data)
        nodes = 0
        is_admin = self._check_access()
        self._registry = DeployRegistry(self._server, release)
        if is_admin:
            # The stored key keeps the versions the same after a rotation of the cluster secret.
            self._key = installation.key() or self._registry.version_key()
            nodes = asyncio.run(self._registry.count_nodes())
        return Survey(
            machine=self._name,
            source=release.source,
            file_digest=hashlib.sha256(release.text.encode()).hexdigest(),
            key=self._key,
            nodes=nodes,
            wanted=release.wanted,
            local={name: local_of(release, name) for name in release.programs},
            accepted=installation.accepted(),
            histories=installation.histories(),
            placement=installation.note("placement"),
            unused_variables=release.unused_variables,
        )

    def begin(self) -> None:
        """Undo an interrupted deploy, and obtain the tokens that the programs lack."""
        self._has_begun = True
        self._installation.begin(self._key)
        for name in self._release.programs:
            stored = self._installation.token(name)
            valid = stored and asyncio.run(machine_tokens.renewed(self._server, name, stored))
            text = valid or asyncio.run(machine_tokens.obtain_token(self._server, name, self._name))
            self._installation.store_token(name, text, is_new=not valid)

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
        accepted = self._installation.accepted().values()
        return sorted({each.folder for each in accepted if each.kind != "job" or each.is_scheduled})

    def withdraw(self) -> None:
        """End all trials, and run the accepted versions, except those with data that are moving."""
        if self._has_begun:
            self._has_begun = False
            self._installation.withdraw()

    def resume(self) -> None:
        """Run those too, because no other machine has a trial."""
        self._installation.resume()

    def check_registry(self, versions: dict[str, list[str]], without_mtls: list[str]) -> list[str]:
        seen = self._installation.note("rejected")
        rejected = {
            name: [e for e in seen.get(name, ()) if e in versions[name]] for name in versions
        }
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
        self._lock, began_s, has_warned = _LOCK_FILE.open("rb"), time.monotonic(), False
        while time.monotonic() < began_s + _LOCK_S:
            with suppress(BlockingIOError):
                return fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if not has_warned:
                has_warned = True
                warn(f"{self._name}: Waiting for another deploy to end.")
            time.sleep(0.5)
        raise Rejected("Another deploy is running. Run the command again when it has ended.")

    def _check_access(self) -> bool:
        """Return True if this machine is an admin. Raise an error if it lacks a grant."""
        self._server = find_operator_connection_string()
        needed = self._release.programs
        grants = " ".join(f"--deploy {name}" for name in needed)
        if not self._server and not needed:
            return False
        if not self._server:
            fix = (
                "Start one with 'waypost serve --install'. Or, on a node's machine, run 'waypost "
                f"allow {self._name} {grants} --output FILE', and copy FILE to {TOKEN_FILE} here."
            )
            if not TOKEN_FILE.exists():
                raise Rejected(f"No secured node runs on this machine. {fix}")
            if TOKEN_FILE.stat().st_mode & 0o077 or TOKEN_FILE.stat().st_uid:
                raise Rejected(
                    f"The programs might read {TOKEN_FILE}. Give it to root, with mode 600."
                )
            self._server = f"@{TOKEN_FILE}"
        try:
            identity, allowed = asyncio.run(machine_tokens.may_deploy(self._server))
        except Unauthenticated as error:
            raise Denied(f"The registry refuses {TOKEN_FILE}. {error.message}") from None
        if allowed is not None and (missing := [name for name in needed if name not in allowed]):
            grants = " ".join(f"--deploy {name}" for name in missing)
            raise Denied(
                f"This machine may not run {', '.join(missing)}. On a node's machine, run "
                f"'waypost allow {identity} --add {grants}'."
            )
        return allowed is None
