"""Reads and replaces an application's entries in the registry, as an admin.

An *entry* is one declaration of the application's file, such as a service or an identity. The
registry stores each entry under a *source*, which is the application's name.
"""

import asyncio
import time
from contextlib import suppress
from typing import Final, Literal

from waypost._application.files import DEFAULT_FILE, with_file, without_options_of_apply
from waypost._client.admin import request_configuration
from waypost._deploy.on_machine.stages import Entries
from waypost._deploy.on_machine.survey import ReleaseFolder
from waypost._protocol.native.applications import environment_of
from waypost._protocol.native.commands import Apply
from waypost._protocol.native.configuration import ConfigurationRequest, ConfigurationResult
from waypost.errors import Denied, Invalid, Rejected

_IN_USE_S: Final = 5.0
"""How long a removal is retried, because the registry may still count a program that has ended."""
_POLL_S: Final = 1.0
"""The pause between two requests during that wait, which lasts several seconds."""


class EntryClient:
    """Sends the configuration requests for a release's source."""

    def __init__(self, server: str, release: ReleaseFolder) -> None:
        self._server = server
        self._release = release

    async def export(self) -> ConfigurationResult:
        """Return the entries of all sources, in all namespaces."""
        return await request_configuration(self._server, ConfigurationRequest("export", Apply("")))

    def own_entries(self, exported: ConfigurationResult) -> Entries:
        """Return those of the exported entries that belong to this application's source."""
        stored = exported.stored.entries()

        entries: Entries = {}
        for change in exported.changes:
            if change.owner and change.owner.name == self._release.source:
                entries[change.key] = stored[change.key]
        return entries

    async def diff(self, entries: Entries) -> ConfigurationResult:
        """Return the changes that ``apply`` would make."""
        return await self._send("diff", entries)

    async def apply(self, entries: Entries) -> ConfigurationResult:
        """Make ``entries`` the source's only entries."""
        return await self._send("apply", entries)

    async def apply_with_retries(self, entries: Entries) -> None:
        """Apply entries that take access away, and retry for a while if the registry refuses."""
        deadline_s = time.monotonic() + _IN_USE_S
        while time.monotonic() < deadline_s:
            with suppress(Rejected):
                await self.apply(entries)
                return
            await asyncio.sleep(_POLL_S)

        await self.apply(entries)

    async def remove_all_anyway(self) -> None:
        """Remove all entries of the source, even those that clients still use."""
        request = ConfigurationRequest("apply", self.command({}), anyway=True)
        await request_configuration(self._server, request)

    async def _send(
        self, action: Literal["apply", "diff"], entries: Entries
    ) -> ConfigurationResult:
        request = ConfigurationRequest(action, self.command(entries))
        try:
            return await request_configuration(self._server, request)
        except Rejected as error:
            refusal = without_options_of_apply(error, apply_command_line(self._release))
            raise with_file(refusal, self._release.configuration.entries) from None
        except (Denied, Invalid) as error:
            raise with_file(error, self._release.configuration.entries) from None

    def command(self, entries: Entries) -> Apply:
        """Return the command that makes ``entries`` the source's only entries."""
        header = Apply(self._release.source, prunes=True, namespace=self._release.namespace)
        return header.with_entries(entries)


def apply_command_line(release: ReleaseFolder) -> str:
    """Return the shell command with which an admin applies a release's file by hand."""
    command = f"waypost apply {release.path / DEFAULT_FILE}"
    environment = environment_of(release.source)
    return f"{command} --namespace {environment}" if environment else command
