"""The requests that a deploy with ``--from`` adds to those of a ``Machine``. They run as root."""

import asyncio
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from waypost._apps.deploy import systemd_host
from waypost._apps.deploy.messages import AcceptedVersion
from waypost._apps.deploy.on_machine import registry_client
from waypost._apps.deploy.on_machine.machine import TOKEN_FILE, VERSION_KEY_PURPOSE, Machine
from waypost._apps.deploy.on_machine.unit_files import UnitFiles
from waypost._apps.deploy.shipping import build
from waypost._apps.deploy.shipping.build import Build, BuildState
from waypost._apps.deploy.shipping.releases import Releases
from waypost._apps.deploy.shipping.variables import (
    Share,
    StoredShares,
    hash_of,
    needed_names,
    variables_in_use,
)
from waypost._apps.deploy.state import MachineState
from waypost._apps.deploy.units import is_shipped, releases_folder
from waypost._apps.file.env_file import read_env_file
from waypost._apps.file.files import DEFAULT_FILE, Configuration, configuration_in
from waypost._apps.file.programs import Shipped
from waypost._apps.file.release_keys import BUILD_VARIABLES
from waypost._apps.file.saved_variables import read_saved
from waypost._apps.file.variables import SHIPPED_ENV_FILE, Environment, env_file_name, expanded
from waypost._base.net.operator_socket import find_operator_connection_string
from waypost._base.os.files import sync_to_disk
from waypost._base.protocol.native.applications import (
    ApplicationRecord,
    ApplicationState,
    environment_of,
)
from waypost._base.user_files import read_user_file
from waypost._client.admin import read_application
from waypost.errors import Denied, Invalid, Rejected, Unauthenticated

# Matches the name of an application and its environment. Root makes it a part of paths.
_SOURCE: Final = re.compile(r"[a-z][a-z0-9_-]*(\.[a-z0-9_-]+)?")

_PASS_FILE: Final = "Pass the application's variables with --env-file."


class Unfinished(msgspec.Struct, frozen=True):
    """A command that has begun, and has not succeeded. The record misses its copy and its build."""

    target: str = ""  # The release that the command deploys, or "" before that is known.
    # The release that `--rollback` deploys next. That is `target` if this is a rollback.
    return_to: str = ""
    completed: int = 0  # The `completed` of the record when the command began.


class History(msgspec.Struct, frozen=True):
    """What the first machine knows about the application's earlier deploys."""

    state: ApplicationState
    copy: ApplicationRecord | None
    unfinished: Unfinished | None
    key: str  # The secret for hashes of variables, as the cluster secret gives it today.
    stored_key: str  # The secret that earlier deploys have used on this machine, or "".


class Receiver(Machine):
    """This machine. ``open_application`` comes before the other requests of this class."""

    releases: Releases
    _state: MachineState
    _files: UnitFiles
    _shares: StoredShares
    _configuration: Configuration
    _share: Share
    _build: Build | None = None

    def open_application(self, source: str) -> str:
        """Choose the application, and return the machine's name. Nothing is changed."""
        systemd_host.require_systemd()
        if not _SOURCE.fullmatch(source):
            raise Invalid(
                f"The source {source!r} cannot name users and folders. Use lowercase letters, "
                "digits and hyphens, and begin with a letter."
            )

        directory = self._root / releases_folder(source).relative_to("/")
        if directory.resolve() != directory:  # A unit's path shows that its release is shipped.
            raise Rejected(f"{directory} leads through a link. Use a mount for another disk.")

        self._source = source
        self._state = MachineState(self._root, source)
        self._state.inheritance()  # This refuses the files of a later format.
        self._files = UnitFiles(self._root, source)
        self._shares = StoredShares(self._state.directory)
        self.releases = Releases(self._root, source)
        return self._name

    def history(self) -> History | None:
        """Return the earlier deploys, or None if this machine has no admin's access."""
        server = find_operator_connection_string() or (TOKEN_FILE.exists() and f"@{TOKEN_FILE}")
        if not server:
            return None
        try:
            state = asyncio.run(read_application(server, self._source))
        except Denied, Unauthenticated:
            return None

        return History(
            state=state,
            copy=self._state.record_copy(),
            unfinished=self._unfinished(),
            key=registry_client.secret_for(server, VERSION_KEY_PURPOSE, self._source),
            stored_key=self._state.key(),
        )

    def accepted_releases(self, latest_deploy: int) -> list[str]:
        """Return the folders that may be accepted, although a record does not say so."""
        # A machine without a node has no copy, but its programs show that a deploy was missed.
        for name, accepted in self._files.accepted().items():
            confirmation = self._state.confirmation(name, accepted.version)
            if confirmation and confirmation.deploy > latest_deploy:
                return self.releases.folders()

        copy = self._state.record_copy()
        return copy.accepted_folders if copy else []

    def store_key(self, key: str) -> None:
        """Replace the stored secret for hashes."""
        systemd_host.write_file(self._state.directory / "key", key, 0o600)

    def note_attempt(self) -> None:
        """Count this command as failed until it succeeds, even if the disk is full."""
        self._state.create_private_directory()
        try:
            # A further name for a file needs neither a free block nor a free inode.
            self._attempt_file.hardlink_to(self._state.directory / "format")
        except OSError:  # It exists, this is the first deploy, or the file system has no links.
            self._attempt_file.touch(0o600)

        self._unfinished_file.unlink(missing_ok=True)
        sync_to_disk(self._state.directory)

    def mark_unfinished(self, unfinished: Unfinished | None) -> None:
        """Store the command that has begun, or forget it."""
        file = self._unfinished_file
        if unfinished is not None:
            self._state.create_private_directory()
            systemd_host.write_file(file, msgspec.json.encode(unfinished), 0o600)
        elif self._unfinished():
            self._attempt_file.unlink(missing_ok=True)
            file.unlink(missing_ok=True)
            sync_to_disk(file.parent)

    def env_paths(self) -> list[str]:
        """Return where the project has had an ``--env-file``, for any of its environments."""
        application, _, _ = self._source.partition(".")
        parent = self._state.directory.parent

        paths = list[str]()
        for directory in parent / application, *parent.glob(f"{application}.*"):
            paths += StoredShares(directory).paths()
        return paths

    def file_of(self, folder: str) -> str:
        """Return the services.toml of a release on this machine."""
        return read_user_file(Path(folder, DEFAULT_FILE))

    # Variables

    def use_variables(
        self, text: str, share: Share | None, in_force: str, is_lead: bool, keeps_values: bool
    ) -> list[str]:
        """Choose the variables for this deploy, and check that none is missing.

        Args:
            text: The release's services.toml.
            share: This machine's part of a new ``--env-file``, or None to use the stored one.
            in_force: The hash of the ``--env-file`` that the record names, or "".
            is_lead: Whether this is the first machine.
            keeps_values: Whether each program keeps its values if there is no new file.

        Returns:
            The values that differ from the application's and stay so, as in "KEY of api".
        """
        self._configuration = configuration_in(Path(DEFAULT_FILE), text)
        self._share = share or self._stored_share(in_force, keeps_values=keeps_values)
        values = self._share.values

        needed = needed_names(self._configuration, values, self._name, is_lead=is_lead)
        if lacking := sorted(needed & self._share.names - values.keys()):
            raise Rejected(f"This machine lacks {', '.join(lacking)}. {_PASS_FILE}")

        try:
            known = dict.fromkeys(BUILD_VARIABLES, "") | values
            expanded(self._configuration.release.build, known, SHIPPED_ENV_FILE)
        except Invalid as error:
            raise Invalid(f"{DEFAULT_FILE}: build: {error.message}") from None

        kept, differences = ({}, {}) if share else self._running_values(in_force)
        if differences and in_force and not keeps_values:
            raise self._mixed_values_error(differences, in_force)
        names = tuple(sorted(self._share.names))
        self._shipped = Shipped(values, names, kept=kept if keeps_values else {})
        return list(differences) if keeps_values else []

    def forgo_variables(self) -> None:
        """Choose no variables, for a removal."""
        self._shipped = Shipped({})

    def build_hash(self, key: str) -> str:
        """Return the hash of the build's variables, or "" if it gets none."""
        variables = self._build_variables()
        return hash_of(variables, key) if variables else ""

    def store_variables(self, file_hash: str) -> None:
        """Store the chosen variables, which are in force once the record has their hash."""
        self._state.create_private_directory()
        self._shares.store(file_hash, self._share)

    def keep_variables(self, file_hashes: list[str]) -> None:
        """Delete the stored variables of all other files."""
        self._shares.keep_only(file_hashes)

    # A new release

    def prepare_copy(self) -> None:
        build.end_leftover(self._root, self._source)
        build.ensure_builder(self._source)

    def await_build(self) -> None:
        """Let ``open_release`` accept a release that lacks the results of its build."""
        self._set_built(is_built=False)

    def start_build(self, folder: str) -> None:
        keys = self._configuration.release
        variables = self._build_variables()
        self._set_built(is_built=True)
        self._build = Build(
            self._root, self._source, folder, keys.build, variables, keys.build_timeout_s
        )

    def poll_build(self) -> BuildState:
        assert self._build is not None
        return self._build.poll()

    def stop_build(self) -> None:
        if self._build is not None:
            self._build.stop()

    # The end

    def remove_shipped(self) -> None:
        """Delete the variables, the releases and the build's cache of a removed application."""
        self._shares.keep_only(())
        self.releases.prune([])
        build.delete_cache(self._root, self._source)

    def close(self) -> None:
        """Stop any build, and then close."""
        try:
            self.stop_build()
        finally:
            super().close()

    @property
    def _unfinished_file(self) -> Path:
        return self._state.directory / "unfinished.json"

    @property
    def _attempt_file(self) -> Path:
        return self._state.directory / "attempt"

    def _unfinished(self) -> Unfinished | None:
        if self._unfinished_file.exists():
            return msgspec.json.decode(self._unfinished_file.read_bytes(), type=Unfinished)
        return Unfinished() if self._attempt_file.exists() else None

    def _set_built(self, *, is_built: bool) -> None:
        assert self._shipped is not None
        self._shipped = msgspec.structs.replace(self._shipped, is_built=is_built)

    def _stored_share(self, in_force: str, *, keeps_values: bool) -> Share:
        if not in_force:
            in_use = self._share_in_use()
            return in_use if keeps_values else Share(names=in_use.names)

        share = self._shares.read(in_force)
        if share is None:
            raise Rejected(
                f"This machine is new, or has missed a change of the variables. {_PASS_FILE}"
            )
        return share

    def _share_in_use(self) -> Share:
        """Return the variables that the programs have from a ``.env``, or from a failed deploy."""
        names = set[str]()  # Includes the names whose values are invalid.
        values = dict[str, str]()
        for name, accepted in self._files.accepted().items():
            with suppress(Invalid):
                variables = self._variables_of(name, accepted)
                names.update(variables)
                values.update(variables)
        return Share(values, frozenset(names))

    def _variables_of(self, name: str, accepted: AcceptedVersion) -> Environment:
        """Return the ``.env`` in a program's folder, or else the variables that were saved."""
        env_file = Path(accepted.folder, env_file_name(environment_of(self._source)))
        if not is_shipped(accepted.folder) and env_file.is_file():
            return read_env_file(env_file, {})

        saved = self._state.saved_file(name, accepted.version, "env")
        return read_saved(saved, {}) if saved.exists() else {}

    def _mixed_values_error(self, differences: dict[str, Path], in_force: str) -> Rejected:
        newer = [
            what for what, file in differences.items() if self._shares.predates(in_force, file)
        ]
        if newer:
            return Rejected(
                f"A deploy that failed has changed {', '.join(newer)}, and this one would undo "
                f"that. {_PASS_FILE}"
            )
        return Rejected(
            f"This machine is behind, and still has an old value for {', '.join(differences)}. "
            f"{_PASS_FILE}"
        )

    def _running_values(self, in_force: str) -> tuple[dict[str, dict[str, str]], dict[str, Path]]:
        """Return each program's own variables, and those that differ from the application's.

        The latter have the form "KEY of api", each with the file in which the program's value is.
        """
        stored = self._share.values if in_force else {}
        kept = dict[str, dict[str, str]]()
        differences = dict[str, Path]()

        for name, accepted in self._files.accepted().items():
            file = self._state.saved_file(name, accepted.version, "env")
            if not file.exists():
                continue
            # A one-time job does not run again for new variables, so its values may be older.
            if accepted.runs_once and not self._shares.predates(in_force, file):
                continue

            own = variables_in_use(self._state, name, accepted.version)
            merged = {**self._share.values, **own}
            kept[name] = {key: value for key, value in merged.items() if value is not None}
            if in_force or is_shipped(accepted.folder):
                changed = sorted(key for key, value in own.items() if value != stored.get(key))
                differences |= {f"{key} of {name}": file for key in changed}
        return kept, differences

    def _build_variables(self) -> dict[str, str]:
        names = self._configuration.release.variable_names
        return {name: value for name, value in self._share.values.items() if name in names}
