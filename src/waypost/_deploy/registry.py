"""The requests of a deploy to the registry, which a machine with a node sends as an admin."""

import asyncio
import hmac
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

import waypost
from waypost._application import differences
from waypost._application.files import with_file
from waypost._client.admin import read_status, request_configuration, request_protection
from waypost._client.registry import core_of
from waypost._deploy import stages
from waypost._deploy.enforcement import CONFIRM_S, confirmed, report_confirmation
from waypost._deploy.messages import Outcome, Verdict
from waypost._deploy.stages import Entries
from waypost._deploy.survey import Release
from waypost._net.ip import is_loopback
from waypost._protocol.access.connection_string import parse_connection_string
from waypost._protocol.access.mutual_tls import ProtectionRequest
from waypost._protocol.native.commands import Apply
from waypost._protocol.native.configuration import ConfigurationRequest, ConfigurationResult
from waypost._protocol.native.declarations import DeclaredService
from waypost._protocol.reports.traffic import REPORT_S
from waypost._protocol.routing.readiness import ReadyRequest
from waypost._protocol.routing.rollouts import RolloutStatus
from waypost.errors import Denied, Invalid, Rejected, Unavailable, UnknownRollout, UnknownService
from waypost.model import Instance

_LEASE_S: Final = 30.0
"""How long to wait for the instances of a lost machine to expire, which is three default leases."""
_IN_USE_S: Final = 5.0
"""How long a removal is retried, because the registry may still count a program that has ended."""


class DeployRegistry:
    """Applies a release's file, and reads the verdicts. Programs have their identities' names."""

    def __init__(self, server: str, release: Release) -> None:
        self._server, self._release, self._services = server, release, release.services
        self._file = {key: each.entry for key, each in release.configuration.entries.items()}
        self._stored: Entries = {}
        for key, entry in self._file.items():
            if isinstance(entry, DeclaredService) and entry.rollout:
                urls = {field: release.env_file.get(e, "") for field, e in entry.variables.items()}
                self._file[key] = replace(entry, rollout=replace(entry.rollout, **urls))

    async def check(
        self, versions: Mapping[str, Sequence[str]], without_mtls: Collection[str]
    ) -> list[str]:
        """Raise the errors that can be known before the first change.

        Args:
            versions: The versions that would start although a deploy has seen their rejection.
            without_mtls: The services that would start without mutual TLS.

        Returns:
            The lines that describe the changes of the registry.
        """
        try:
            result = await self._send("diff", self._file)
        except Rejected as error:
            hint = " That is an option of 'waypost apply'." * ("--take-over" in error.message)
            raise Rejected(error.message + hint) from None
        exported = await request_configuration(
            self._server, ConfigurationRequest("export", Apply(""))
        )
        own = (e.key for e in exported.changes if e.owner and e.owner.name == self._release.source)
        self._stored = {key: exported.stored.entries()[key] for key in own}
        for service in (self._services[name] for name in without_mtls):
            state = await request_protection(self._server, ProtectionRequest(service))
            if state.setting == "enforced":
                raise Rejected(
                    f"The registry enforces mutual TLS for {service}, but this release does not "
                    'use it. Add mtls = "enforced" to the file, or run '
                    f"'waypost mtls {service} --back'."
                )
        async with self._connect() as registry:
            for name, listed in versions.items():
                for version in listed:
                    request = ReadyRequest(service := self._services[name], version)
                    if (await core_of(registry).readiness(request)).state == "rejected":
                        raise Rejected(
                            f"{name} {version} was rejected before. Deploy a new release. For a "
                            f"second attempt, first run 'waypost rollout {service} --to {version} "
                            "--no-wait'."
                        )
        return list(differences.as_lines(self._command(self._file), result, is_done=False))

    async def count_nodes(self) -> int:
        return len((await read_status(self._server))[0].members)

    def version_key(self) -> str:
        """Return a secret that every machine with a node can compute by itself."""
        token = parse_connection_string(self._server).token
        return hmac.digest(
            token.encode(), f"deploy {self._release.source}".encode(), "sha256"
        ).hex()

    async def prepare(self, canaries: Collection[str]) -> None:
        judged = [self._services[name] for name in canaries]
        await self._send(
            "apply", stages.before_release(self._stored, self._file, self._services, judged)
        )

    async def forget_attempt(self, name: str, version: str, *, is_canary: bool) -> None:
        """Judge a version anew, because the interruption of a deploy may have failed its calls."""
        service, ends_s = self._services[name], time.monotonic() + _LEASE_S
        async with self._connect() as registry:
            rollout = await _rollout_of(registry, service, version)
            status = await core_of(registry).readiness(ReadyRequest(service, version))
            if rollout is not None and rollout.is_active:
                await registry.abort_rollout(service)
            elif status.state != "rejected":
                return
            while time.monotonic() < ends_s and any(  # noqa: ASYNC110
                each.version == version for each in await _instances_of(registry, service)
            ):
                await asyncio.sleep(1)
            await asyncio.sleep(
                REPORT_S + 1
            )  # The last reports must not count for the new rollout.
            await (registry.start_rollout if is_canary else registry.promote_rollout)(
                service, version
            )

    async def verdict(self, name: str, version: str, ids: Sequence[str]) -> Verdict:
        """Judge the instances with the given ids, or else any instance of the version."""
        service = self._services[name]
        try:
            async with self._connect() as registry:
                verdict = await _verdict_on(registry, service, version, ids)
                return replace(verdict, loopback=await _on_loopback(registry, service, ids))
        except Unavailable as error:
            return Verdict("unknown", f"The registry is unavailable. {error.message}")

    async def abort(self, name: str, version: str) -> None:
        """End the rollout of a version that has failed in a way that the registry cannot see."""
        async with self._connect() as registry:
            rollout = await _rollout_of(registry, self._services[name], version)
            if rollout is not None and rollout.is_active:
                await registry.abort_rollout(rollout.service)

    async def withdraw(self, kept: Collection[str]) -> None:
        """Undo ``prepare``, except for the programs that are already new."""
        programs = {name: self._services[name] for name in kept if name in self._services}
        await self._remove_access(stages.with_programs(self._stored, self._file, programs))

    async def finish(self, versions: Mapping[str, Sequence[str]]) -> Outcome:
        """Apply the exact file. ``versions`` has the accepted versions of the jobs to review."""
        entries, warnings = self._file, list[str]()
        if abandoned := await self._abandoned_jobs(versions):
            # A job's records end with its declaration, which the next request restores.
            current = stages.with_programs(self._stored, self._file, self._services)
            await self._send("apply", {k: v for k, v in current.items() if k not in abandoned})
        try:
            await self._remove_access(stages.unenforced(entries))
        except Rejected as error:
            entries = stages.with_old_access(self._stored, entries)
            await self._send("apply", stages.unenforced(entries))
            warnings.append(f"The grants that the file no longer has remain. {error.message}")
        try:
            enforced = (await self._send("apply", entries)).enforced
        except Rejected as error:
            return Outcome(tuple(warnings), error.message)
        states = await confirmed(self._server, enforced, CONFIRM_S)
        unconfirmed = [each for each in enforced if not report_confirmation(each, states.get(each))]
        why = f"Some instances of {', '.join(unconfirmed)} have not confirmed it."
        return Outcome(tuple(warnings), why if unconfirmed else "")

    async def _abandoned_jobs(self, versions: Mapping[str, Sequence[str]]) -> list[tuple[str, str]]:
        accepted = {self._services[name]: each for name, each in versions.items()}
        async with self._connect() as registry:
            failed = [each for each in await core_of(registry).programs() if each.state == "failed"]
        return [
            ("jobs", job.name)
            for job in failed
            if job.name in accepted
            and not any(run.failure and run.version in accepted[job.name] for run in job.runs)
        ]

    async def _remove_access(self, entries: Entries) -> None:
        ends_s = time.monotonic() + _IN_USE_S
        while time.monotonic() < ends_s:
            with suppress(Rejected):
                await self._send("apply", entries)
                return
            await asyncio.sleep(1)
        await self._send("apply", entries)

    async def _send(self, action: str, entries: Entries) -> ConfigurationResult:
        request = ConfigurationRequest(
            "diff" if action == "diff" else "apply", self._command(entries)
        )
        try:
            return await request_configuration(self._server, request)
        except (Denied, Invalid, Rejected) as error:
            raise with_file(error, self._release.configuration.entries) from None

    def _command(self, entries: Entries) -> Apply:
        return Apply(self._release.source, prunes=True).with_entries(entries)

    def _connect(self) -> "waypost.Connector":
        return waypost.connect(self._server, namespace="", cache_dir=None)


async def _verdict_on(
    registry: "waypost.Registry", service: str, version: str, ids: Sequence[str]
) -> Verdict:
    states = set[str]()
    for instance_id in ids or [""]:
        request = ReadyRequest(service, version, instance_id)
        states.add(state := (await core_of(registry).readiness(request)).state)
        if state not in ("canary", "ready", "rejected"):
            return Verdict("unhealthy", await _obstacle(registry, service, instance_id))
    rollout = await _rollout_of(registry, service, version)
    if "rejected" in states:
        return Verdict("rejected", rollout.why if rollout else "")
    if "canary" in states:
        return _progress(rollout) if rollout else Verdict("canary")
    return Verdict("accepted", rollout.why, rollout.label) if rollout else Verdict("accepted")


async def _rollout_of(
    registry: "waypost.Registry", service: str, version: str
) -> RolloutStatus | None:
    with suppress(UnknownRollout, UnknownService):
        if (rollout := await registry.rollout(service)).version == version:
            return rollout
    return None


async def _instances_of(registry: "waypost.Registry", service: str) -> Sequence[Instance]:
    with suppress(UnknownService):
        return (await registry.resolve(service, health="any")).instances
    return ()


async def _on_loopback(registry: "waypost.Registry", service: str, ids: Sequence[str]) -> str:
    hosts = (each.host for each in await _instances_of(registry, service) if each.id in ids)
    return next(filter(is_loopback, hosts), "")


async def _obstacle(registry: "waypost.Registry", service: str, instance_id: str) -> str:
    with suppress(UnknownService):
        for each in (await registry.checks(service)).checks:
            if instance_id in ("", each.id) and each.status == "critical":
                return f"The check of {each.id} fails: {each.output.strip() or 'no result yet'}"
    return f"{instance_id or 'It'} does not accept connections, or has not registered."


def _progress(rollout: RolloutStatus) -> Verdict:
    step = f"step {rollout.step + 1} of {len(rollout.steps)}"
    parts = [f"{'paused in ' if rollout.state == 'paused' else ''}{step}"]
    if rollout.hold_left_ms:
        parts[0] += f", {rollout.hold_left_ms / 1000:.0f} s left"
    if rollout.new and rollout.old:
        new, old = rollout.new, rollout.old
        parts.append(f"{new.errors} of its {new.requests} calls failed")
        parts[-1] += f", against {old.errors} of {old.requests}"
    why = " ".join((f"{'. '.join(parts)}.", rollout.why, rollout.warning)).strip()
    return Verdict("canary", why, f"{rollout.state} {step}")
