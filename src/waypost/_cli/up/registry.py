"""The secured registry of ``waypost up``, which runs on a thread of the command."""

import asyncio
import secrets
from collections.abc import Container
from pathlib import Path
from typing import Final, Self

from msgspec.structs import replace

from waypost._apps.file.files import Configuration, with_file
from waypost._apps.up.plan import DEVELOPER
from waypost._base.os.cache_files import directory_beside
from waypost._base.protocol.access.connection_string import connection_text
from waypost._base.protocol.access.credentials import SECRET_BYTES
from waypost._base.protocol.access.identities import EVERYTHING, Grants, sha256_of, token_of
from waypost._base.protocol.native.admin_wire import AccessRequest
from waypost._base.protocol.native.commands import Apply
from waypost._base.protocol.native.configuration import ConfigurationRequest
from waypost._base.protocol.native.declarations import DeclaredJob, DeclaredService, DeclaredWorker
from waypost._cli.ui import PageServer, RegistryHttp
from waypost._client.admin import request_access, request_configuration
from waypost._server.app import ServerThread
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.config import ServerConfig
from waypost._server.pki.operator_token import operator_token
from waypost.errors import Denied, Invalid, Rejected
from waypost.model import Instance, qualified

_USABLE: Final = "passing", "warning"


class LocalRegistry:
    """One node on free ports of loopback. Entering starts it."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        node = NodeConfig(data_dir=str(folder / "data"), must_be_secured=True)
        self._thread = ServerThread(ServerConfig(node=node, native_port=0, http_port=0))
        self.server = self._thread.server

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._thread.stop()

    def login_of(self, identity: str) -> str:
        """Return the value of ``$WAYPOST`` for an identity."""
        return f"@{self._token_file(identity)}"

    def open_console(self) -> PageServer:
        """Open the developer's console on a free port."""
        return PageServer(0, RegistryHttp(self.login_of(DEVELOPER)))

    async def configure(self, configuration: Configuration, expected: Container[str]) -> None:
        """Apply a file, and create the tokens of its programs and of the developer.

        A program that is not ``expected`` keeps its settings, but its absence is no problem.
        """
        operator = self._connection_string(operator_token(self.server.node.operator_keys[0]))

        entries = {key: written.entry for key, written in configuration.entries.items()}
        for key, entry in entries.items():
            _, name = key
            is_absent = name in configuration.programs and name not in expected
            if is_absent and isinstance(entry, DeclaredService | DeclaredWorker):
                entries[key] = replace(entry, min_instances=0)

        namespace = configuration.namespace
        grants = Grants(admin=True, calls=(EVERYTHING,), namespace=namespace)
        jobs = {qualified(DEVELOPER, namespace): DeclaredJob()} if DEVELOPER in expected else {}
        # The developer gets a source of its own. When the user runs 'waypost apply' on the file,
        # that can prune every entry of the file's source that is not in the file.
        developer = Apply(DEVELOPER, identities={DEVELOPER: grants}, jobs=jobs)
        application = Apply(configuration.source, namespace=namespace).with_entries(entries)
        if ("identities", DEVELOPER) in entries:
            place = configuration.entries["identities", DEVELOPER].place
            raise Invalid(f"{place}: 'waypost up' uses this name itself. Choose another one.")

        try:
            for command in developer, application:
                await request_configuration(operator, ConfigurationRequest("apply", command))
        except (Denied, Invalid, Rejected) as error:
            raise with_file(error, configuration.entries) from None

        identities = [DEVELOPER]
        for program in configuration.programs.values():
            identity, _grants = program.identity(namespace)
            identities.append(identity)
        await asyncio.gather(*(self._create_token(operator, identity) for identity in identities))

    async def _create_token(self, operator: str, identity: str) -> None:
        """Give an identity a new token, and write the file that ``login_of`` refers to."""
        token = token_of(secrets.token_bytes(SECRET_BYTES))
        await request_access(operator, AccessRequest("rotate", identity, sha256=sha256_of(token)))

        file = self._token_file(identity)
        file.touch(0o600)
        # If this directory exists, clients cache their keys in it instead of in the user's cache.
        # The keys are then deleted together with the workspace.
        directory_beside(file).mkdir(0o700)
        file.write_text(f"WAYPOST={self._connection_string(token)}\n")

    def find_instance(self, service: str, instance_id: str) -> Instance | str:
        """Return a usable instance of a service, or else the obstacle."""

        async def find() -> Instance | str:
            catalog = self.server.node.catalog
            if (record := catalog.find(service, instance_id)) is None:
                return "it is not registered yet."
            if record.health in _USABLE:
                return record.instance

            checks = catalog.checks.own((service, instance_id))
            outputs = (check.output for check in checks if check.status != "passing")
            return f"it is {record.health}. {' '.join(outputs).strip() or record.why}"

        return self._thread.submit(find()).result()

    def is_ready(self, name: str) -> bool:
        """Return True if a service has a usable instance, or a job has succeeded."""

        async def look() -> bool:
            catalog = self.server.node.catalog
            if runs := catalog.declarations.runs.get(name):
                return any(run.exit_code == 0 for run in runs)
            return any(record.health in _USABLE for record in catalog.records(name))

        return self._thread.submit(look()).result()

    def _connection_string(self, token: str) -> str:
        return connection_text(token, [self.server.native_address], self.server.node.fingerprint)

    def _token_file(self, identity: str) -> Path:
        return self._folder / f"{identity}.token"
