"""The requests of a deploy to the registry, which the lead sends as an admin.

As with ``waypost apply``, applying a set of entries makes them the source's only entries. A deploy
applies these sets, which ``stages`` computes:

1. ``prepare``, before any program starts: the stored entries, plus those that the new programs
   need. The old and the new release both work with them. It also enforces mutual TLS for the new
   services that ask for it, which no later set undoes.
2. ``finish``, after a success: exactly the entries of the file.
3. ``restore``, after a failure: the stored entries, plus those of the programs that are new now.
4. ``clear``, for the removal of the application: no entries.

In between, the deploy asks for verdicts on its new versions.
"""

import asyncio
import hmac
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Final, Literal

from msgspec.structs import replace

from waypost._apps.deploy.enforcement import CONFIRM_S, confirmed, report_confirmation
from waypost._apps.deploy.messages import ActiveRun, Outcome, Verdict
from waypost._apps.deploy.on_machine import rollouts, stages
from waypost._apps.deploy.on_machine.stages import Entries
from waypost._apps.deploy.on_machine.survey import ReleaseFolder
from waypost._apps.file import differences
from waypost._apps.file.environments import in_environment
from waypost._apps.file.files import DEFAULT_FILE, with_file, without_options_of_apply
from waypost._apps.file.programs import check_keys_supported
from waypost._base.protocol.access.connection_string import parse_connection_string
from waypost._base.protocol.access.mutual_tls import ProtectionRequest
from waypost._base.protocol.native.applications import (
    ApplicationRecord,
    ApplicationState,
    Departure,
    environment_of,
    identity_of,
)
from waypost._base.protocol.native.commands import Apply
from waypost._base.protocol.native.configuration import ConfigurationRequest, ConfigurationResult
from waypost._base.protocol.native.declarations import NAMED_KINDS, DeclaredService
from waypost._base.protocol.native.diagnostics import RecentCalls
from waypost._base.protocol.native.programs import holder_name, singleton_key
from waypost._base.protocol.routing.readiness import ReadyRequest
from waypost._client.admin import (
    read_application,
    read_members,
    read_status,
    request_configuration,
    request_protection,
    write_application,
)
from waypost._client.connect import Connector, connect
from waypost._client.registry import Registry, core_of
from waypost._client.service_details import details_of, forget_crash
from waypost.errors import (
    Denied,
    Invalid,
    Rejected,
    Unavailable,
    UnknownRollout,
    UnknownService,
    WaypostError,
)
from waypost.model._names import qualified

# How long a removal is retried, because the registry may still count a program that has ended.
_IN_USE_S: Final = 5.0

# The pause between two attempts at a removal, which may take several seconds to succeed.
_POLL_S: Final = 1.0


def secret_for(server: str, purpose: str, source: str) -> str:
    """Derive one of an application's secrets from the token in a node's connection string."""
    token = parse_connection_string(server).token
    return hmac.digest(token.encode(), f"{purpose} {source}".encode(), "sha256").hex()


class DeployRegistry:
    """Applies a release's file to the registry, and judges the new versions of its services.

    An argument ``name`` is a program's name in the file. The registry uses its full name, which
    includes the namespace.
    """

    def __init__(self, server: str, release: ReleaseFolder) -> None:
        self._server = server
        self._release = release
        self._full_names = release.full_names
        # The full name of each program, by the name of its identity.
        self._by_identity = self._identities_of(release.full_names)

        self._file_entries = {
            key: written.entry for key, written in release.configuration.entries.items()
        }
        # The entries of the file's source before the deploy, which `check` reads.
        self._stored_entries: Entries = {}
        self._enforced_early = list[str]()  # The new services that `prepare` has enforced.

    # Before the first change

    async def check(
        self, rejected_versions: Mapping[str, Sequence[str]], without_mtls: Collection[str]
    ) -> list[str]:
        """Raise the errors that can be known before the first change.

        Args:
            rejected_versions: For each service, the versions to start that the record lists as
                rejected. It is an error if the registry still rejects one of them.
            without_mtls: The services that would start without mutual TLS.

        Returns:
            The lines that describe the changes of the registry.
        """
        status, _address = await read_status(self._server)
        check_keys_supported(self._release.configuration.programs.values(), status.cluster_version)

        difference = await self._send("diff", self._file_entries)
        _refuse_foreign_names(self._release, difference)

        exported = await self._export()
        _refuse_access_to_environments(self._release, exported)

        self._stored_entries = self._own_entries(exported)
        for name in without_mtls:
            await _refuse_enforced_mtls(self._server, self._full_names[name])

        async with self._connect() as registry:
            for name, versions in rejected_versions.items():
                await _refuse_rejected(registry, name, self._full_names[name], versions)

        command = self._command(self._file_entries)
        return list(differences.as_lines(command, difference, is_done=False))

    async def foreign_callers(self, services: Collection[str]) -> dict[str, list[str]]:
        """Describe the identities outside this application that may call some services by name."""
        exported = await self._export()

        callers = dict[str, list[str]]()
        for change in exported.changes:
            owner = change.owner
            is_own = owner is not None and owner.name == self._release.source
            if change.kind != "identities" or is_own:
                continue

            # A pattern such as "*" permits calls, but does not show that a service is needed.
            grants = exported.stored.identities[change.name]
            callees = {qualified(name, grants.namespace) for name in grants.calls}
            caller = f"{change.name} of {owner.name}" if owner else f"the identity {change.name}"
            for service in sorted(callees.intersection(services)):
                callers.setdefault(service, []).append(caller)
        return {service: sorted(names) for service, names in callers.items()}

    async def enforced_services(self, services: Collection[str]) -> list[str]:
        """Return those of some services that have enforced mutual TLS once the file is applied."""
        enforced = list[str]()
        for service in services:
            entry = self._file_entries.get(("services", service))
            setting: str | None = entry.mtls if isinstance(entry, DeclaredService) else None
            if not setting:
                state = await request_protection(self._server, ProtectionRequest(service))
                setting = state.setting
            if setting == "enforced":
                enforced.append(service)
        return enforced

    async def count_nodes(self) -> int:
        status = (await read_status(self._server))[0]
        return len(status.members)

    async def members(self) -> tuple[str, ...]:
        return await read_members(self._server)

    def secret_for(self, purpose: str) -> str:
        """Return a secret that every machine with a node can compute by itself."""
        return secret_for(self._server, purpose, self._release.source)

    # The record

    async def read_record(self) -> ApplicationState:
        return await read_application(self._server, self._release.source)

    async def write_record(
        self, record: ApplicationRecord, after: int, departures: Sequence[Departure]
    ) -> None:
        """Store the record, unless another deploy has begun meanwhile.

        Args:
            record: The new record.
            after: The number of the registry's latest deploy when this one began.
            departures: The programs that leave a machine, and lose their tokens there.
        """
        await write_application(self._server, record, after, departures)

    # Splits

    async def splits(self) -> dict[str, dict[str, float]]:
        """Return the shares of the versions, for each of the file's services that has a split."""
        shares = dict[str, dict[str, float]]()
        async with self._connect() as registry:
            for name, service in self._full_names.items():  # A list of all may be cut short.
                for split in (await registry.splits(service)).splits:
                    if split.shares:
                        shares[name] = dict(split.shares)
        return shares

    async def set_split(self, name: str, shares: Mapping[str, float]) -> None:
        """Replace a service's split, or end it if there are no shares."""
        async with self._connect() as registry:
            if shares:
                await registry.split(self._full_names[name], shares)
            else:
                await registry.remove_split(self._full_names[name])

    # Judging the new versions

    async def forget_attempt(self, name: str, version: str, *, is_canary: bool) -> bool:
        """Keep an earlier, failed or interrupted deploy of a version from deciding its verdict.

        Returns:
            True if the version needs ``restart_rollout``. The caller must first wait until the
            clients have reported their last calls to the earlier canary.
        """
        service = self._full_names[name]
        async with self._connect() as registry:
            if is_canary:
                return await rollouts.prepare_canary(registry, service, version)

            await rollouts.skip_canary(registry, service, version)
            return False

    async def restart_rollout(self, name: str, version: str) -> None:
        """Give a version whose attempt was forgotten another canary."""
        async with self._connect() as registry:
            await registry.start_rollout(self._full_names[name], version)

    async def verdict(self, name: str, version: str, ids: Sequence[str]) -> Verdict:
        """Judge the instances with the given ids, or else any instance of the version."""
        service = self._full_names[name]
        try:
            async with self._connect() as registry:
                verdict = await rollouts.verdict_on(registry, service, version, ids)
                loopback = await rollouts.loopback_host(registry, service, ids)
                return replace(verdict, loopback=loopback)
        except Unavailable as error:
            return Verdict("unknown", f"The registry is unavailable. {error.message}")

    async def active_run(self, service: str) -> ActiveRun | None:
        """Return the run that holds a singleton's lock, or None if none is known to hold it.

        ``service`` is a full name, because the file may no longer have the program.
        """
        namespace, _, name = service.rpartition("/")
        with suppress(Unavailable, UnknownService):
            async with connect(self._server, namespace=namespace, cache_dir=None) as registry:
                programs = await core_of(registry).programs(service)
                # Until the file is applied, the registry may not know the program as a singleton,
                # and would mark no run as a standby.
                keys = await core_of(registry).list_keys(singleton_key(name))

            holders = [key.holder.name for key in keys if key.holder]
            for run in (run for program in programs for run in program.runs):
                holds_lock = any(each.startswith(holder_name("", run.id)) for each in holders)
                if holds_lock and run.state == "running":
                    return ActiveRun(run.id, run.host, run.version)
        return None

    async def calls(self, name: str) -> RecentCalls | None:
        """Return a service's latest calls, or None if the node is unavailable."""
        try:
            async with self._connect() as registry:
                return await rollouts.recent_calls(registry, self._full_names[name])
        except WaypostError:
            return None

    async def abort(self, name: str, version: str) -> None:
        """End the rollout of a version that has failed in a way that the registry cannot see."""
        async with self._connect() as registry:
            rollout = await rollouts.rollout_of(registry, self._full_names[name], version)
            if rollout is not None and rollout.is_active:
                await registry.abort_rollout(rollout.service)

    async def cancel(self, name: str, version: str) -> None:
        """End a version's rollout without a verdict, so that its next start is a canary again."""
        async with self._connect() as registry:
            await rollouts.cancel(registry, self._full_names[name], version)

    # Applying the entries

    async def prepare(self, canaries: Collection[str]) -> None:
        """Add the entries that the new programs need, and take none away."""
        judged = [self._full_names[name] for name in canaries]
        entries = stages.before_release(
            self._stored_entries, self._file_entries, self._by_identity, judged
        )
        await self._apply(entries)

        # The deploy of another application may have taken a name since the check.
        _refuse_foreign_names(self._release, await self._send("diff", entries))
        await self._enforce_new_services()

    async def _enforce_new_services(self) -> None:
        """Enforce the services that ask for it, and have neither an accepted version nor instances.

        Any other service may have plaintext callers, or return to a version without mutual TLS. It
        is enforced by ``finish``.
        """
        record = (await self.read_record()).record
        programs = record.programs.values() if record else ()
        accepted = {program.service for program in programs if program.machines}

        for service in sorted(set(self._full_names.values()) - accepted):
            entry = self._file_entries.get(("services", service))
            if not isinstance(entry, DeclaredService) or entry.mtls != "enforced":
                continue

            state = await request_protection(self._server, ProtectionRequest(service))
            if state.protected or state.unprotected:
                continue
            with suppress(Rejected):  # An evicted instance may still serve, as ``finish`` reports.
                await request_protection(self._server, ProtectionRequest(service, is_enforced=True))
                self._enforced_early.append(service)

    async def restore(self, kept: Collection[str]) -> None:
        """Undo ``prepare``, except for the ``kept`` programs, which are already new."""
        programs = self._identities_of(kept)
        entries = stages.after_failure(self._stored_entries, self._file_entries, programs)
        await self._apply_with_retries(entries)

    async def finish(self, job_versions: Mapping[str, Sequence[str]]) -> Outcome:
        """Apply the whole file, which also removes the entries that it no longer has.

        Args:
            job_versions: For each job, the versions whose failed runs the registry should keep
                reporting to the operator.
        """
        await self._forget_outdated_failures(job_versions)
        await self._complete_canceled_rollouts()

        entries = self._file_entries
        warnings: tuple[str, ...] = ()

        # First apply the file without enforcing mutual TLS, which is a separate, last step.
        try:
            await self._apply_with_retries(stages.unenforced(entries))
        except Rejected as error:
            # The registry refuses to take some access away, so keep the old grants.
            entries = stages.with_old_access(self._stored_entries, entries)
            await self._apply(stages.unenforced(entries))
            warnings = (f"The grants that the file no longer has remain. {error.message}",)

        return Outcome(warnings, unenforced=await self._enforce(entries))

    async def _forget_outdated_failures(self, job_versions: Mapping[str, Sequence[str]]) -> None:
        """Make the registry forget a job's runs if all its failures are of outdated versions."""
        kept_versions = {self._full_names[name]: job_versions[name] for name in job_versions}
        async with self._connect() as registry:
            jobs = await core_of(registry).programs()

        to_forget = list[str]()
        for job in jobs:
            # Only "ended" is a success. The other states are "failed", "lost" and "running", and a
            # run whose last report was lost in an outage stays in one of the last two.
            unsuccessful = {run.version for run in job.runs if run.state != "ended"}
            if job.name not in kept_versions or not unsuccessful:
                continue

            if unsuccessful.isdisjoint(kept_versions[job.name]):
                to_forget.append(job.name)

        # The registry forgets a job's runs when its declaration is removed. ``finish`` then
        # applies the whole file, which declares the job again.
        if to_forget:
            entries = stages.with_programs(
                self._stored_entries, self._file_entries, self._by_identity
            )
            for name in to_forget:
                del entries["jobs", name]
            await self._apply(entries)

    async def _complete_canceled_rollouts(self) -> None:
        """Complete the rollouts that an earlier deploy canceled, if their versions now run."""
        services = [name for kind, name in self._file_entries if kind == "services"]

        async with self._connect() as registry:
            for service in services:
                with suppress(Rejected, UnknownRollout, UnknownService):
                    await rollouts.promote_if_accepted(registry, await registry.rollout(service))

    async def _enforce(self, entries: Entries) -> str:
        """Apply entries with their mutual TLS. Return the reason why it is not enforced, or ""."""
        try:
            result = await self._apply(entries)
        except Rejected as error:
            return error.message

        services = sorted({*self._enforced_early, *result.enforced})
        states = await confirmed(self._server, services, CONFIRM_S)
        unconfirmed = list[str]()
        for service in services:
            if not report_confirmation(service, states.get(service)):
                unconfirmed.append(service)

        if unconfirmed:
            return f"Some instances of {', '.join(unconfirmed)} have not confirmed it."
        return ""

    async def clear(self, *, anyway: bool) -> None:
        """Remove all entries of the source. ``anyway`` also cuts off the clients that use them."""
        await self._retire_services()

        if anyway:
            request = ConfigurationRequest("apply", self._command({}), anyway=True)
            await request_configuration(self._server, request)
        else:
            await self._apply_with_retries({})

    async def _retire_services(self) -> None:
        """Undo the state that the registry would keep after the services' entries are removed.

        That state is enforced mutual TLS, active rollouts, traffic splits and reported crashes.
        """
        entries = stages.unenforced(self._own_entries(await self._export()))

        async with self._connect() as registry:
            retired = list[str]()
            for service in stages.services_with_identity(entries):
                # An instance that remains was started by something else, and must stay protected.
                if not await rollouts.instances_of(registry, service):
                    retired.append(service)

            # Removing an entry would leave mutual TLS enforced, so first declare it as optional.
            for service in retired:
                entries["services", service] = DeclaredService(min_instances=0, mtls="optional")
            await self._apply(entries)

            for service in retired:
                with suppress(UnknownRollout, UnknownService):
                    if (await registry.rollout(service)).is_active:
                        await registry.abort_rollout(service)
                await registry.remove_split(service)

                details = await details_of(registry, service)
                if details.crashed_id:
                    await forget_crash(registry, service, details.crashed_id)

    def _identities_of(self, names: Collection[str]) -> dict[str, str]:
        """Return the full names of some programs of the file, by their identities."""
        services = [service for name, service in self._full_names.items() if name in names]
        return {identity_of(service): service for service in services}

    # Requests

    async def _export(self) -> ConfigurationResult:
        """Return the entries of all sources, in all namespaces."""
        return await request_configuration(self._server, ConfigurationRequest("export", Apply("")))

    def _own_entries(self, exported: ConfigurationResult) -> Entries:
        """Return those of the exported entries that belong to this application's source."""
        stored = exported.stored.entries()

        entries: Entries = {}
        for change in exported.changes:
            if change.owner and change.owner.name == self._release.source:
                entries[change.key] = stored[change.key]
        return entries

    async def _apply(self, entries: Entries) -> ConfigurationResult:
        return await self._send("apply", entries)

    async def _apply_with_retries(self, entries: Entries) -> None:
        """Apply entries that take access away, and retry for a while if the registry refuses."""
        deadline_s = time.monotonic() + _IN_USE_S
        while time.monotonic() < deadline_s:
            with suppress(Rejected):
                await self._apply(entries)
                return
            await asyncio.sleep(_POLL_S)

        await self._apply(entries)

    async def _send(
        self, action: Literal["apply", "diff"], entries: Entries
    ) -> ConfigurationResult:
        request = ConfigurationRequest(action, self._command(entries))
        try:
            return await request_configuration(self._server, request)
        except Rejected as error:
            refusal = without_options_of_apply(error, _apply_command_line(self._release))
            raise with_file(refusal, self._release.configuration.entries) from None
        except (Denied, Invalid) as error:
            raise with_file(error, self._release.configuration.entries) from None

    def _command(self, entries: Entries) -> Apply:
        header = Apply(self._release.source, prunes=True, namespace=self._release.namespace)
        return header.with_entries(entries)

    def _connect(self) -> Connector:
        return connect(self._server, namespace="", cache_dir=None)


def _apply_command_line(release: ReleaseFolder) -> str:
    """Return the shell command with which an admin applies a release's file by hand."""
    command = f"waypost apply {release.path / DEFAULT_FILE}"
    environment = environment_of(release.source)
    return f"{command} --namespace {environment}" if environment else command


def _refuse_foreign_names(release: ReleaseFolder, difference: ConfigurationResult) -> None:
    """Raise ``Rejected`` if another source has a program's entry, even an equal one."""
    full_names = release.full_names.values()
    identities = release.identities.values()

    for change in difference.changes:
        is_of_program = change.name in full_names and change.kind in NAMED_KINDS
        is_identity = change.name in identities and change.kind == "identities"
        if change.owner is None or not (is_of_program or is_identity):
            continue

        if change.owner.name != release.source:
            place = release.configuration.entries[change.key].place
            raise Rejected(
                f"{place}: The name belongs to {change.owner.name!r}, and two applications "
                "cannot share a program. Rename it, or give this file a namespace. To move it "
                "here, first deploy that application without its table, or end it with "
                "'waypost deploy --remove'. If that file is only applied, run "
                f"'{_apply_command_line(release)} --take-over'."
            )


def _refuse_access_to_environments(release: ReleaseFolder, exported: ConfigurationResult) -> None:
    """Raise ``Invalid`` if production would get a grant for a deployed environment."""
    sources = {change.owner.name for change in exported.changes if change.owner}
    for source in sorted(sources):
        environment = environment_of(source)
        application = source.removesuffix(f".{environment}")
        if application == release.source:
            # The conversion raises if the file would connect production with the environment.
            in_environment(release.configuration, environment)


async def _refuse_enforced_mtls(server: str, service: str) -> None:
    """Raise ``Rejected`` if a service that would start without mutual TLS needs it."""
    protection = await request_protection(server, ProtectionRequest(service))
    if protection.setting == "enforced":
        raise Rejected(
            f"The registry enforces mutual TLS for {service}, but this release does not use "
            'it. Add mtls = "enforced" to the file, or run '
            f"'waypost mtls {service} --back'."
        )


async def _refuse_rejected(
    registry: Registry, name: str, service: str, versions: Sequence[str]
) -> None:
    """Raise ``Rejected`` if the registry has rejected one of some versions of a service.

    ``name`` is the service's name in the application's file, and ``service`` that in the registry.
    """
    for version in versions:
        readiness = await core_of(registry).readiness(ReadyRequest(service, version))
        if readiness.state == "rejected":
            raise Rejected(
                f"{name} {version} was rejected before. Deploy a new release, or add "
                "--now to skip all canaries. For a second canary, first run "
                f"'waypost rollout {service} --to {version} --no-wait'."
            )
