"""Compare, apply and export the configuration: programs, identities and trust rules.

The catalog decides on the changes (``catalog/declarations.py``). This module adds the checks that
need the network, and writes nothing to the log if nothing would change.

A *source* is a named set of files that declares entries. The *applicant* is the identity that
applies them. A *pipeline* is an applicant that may operate services, but is not an admin. The
*origin* of a webhook limits the addresses to which a node may connect for it.
"""

import asyncio
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager

from msgspec.structs import replace

from waypost._protocol.access.credentials import WITHOUT_TOKEN
from waypost._protocol.access.identities import Grants
from waypost._protocol.native.commands import Apply, Refused
from waypost._protocol.native.configuration import (
    ConfigurationRequest,
    ConfigurationResult,
    validate_entry,
    validate_header,
)
from waypost._protocol.native.declarations import (
    NAMED_KINDS,
    WEBHOOKS,
    DeclaredService,
    Entry,
    EntryChange,
    EntryKey,
    key_text,
)
from waypost._protocol.routing.rollouts import HOW_TO_REPORT
from waypost._server.catalog.declarations import (
    Applicant,
    applicant_of,
    plan,
    stored_entry,
    stored_keys,
)
from waypost._server.features.access.identities import IdentityOperations
from waypost._server.features.access.protection import ServiceProtection
from waypost._server.features.access.service_certificates import require_secured
from waypost._server.features.access.trusted_issuers import TrustedIssuers
from waypost._server.features.checks.webhooks import Webhooks
from waypost._server.registry.auth.principals import PRINCIPAL, origin_of
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.registry.writes.errors import error_of, unwrap
from waypost._server.runtime.chunking import cooperatively
from waypost.errors import Denied, Invalid, Rejected
from waypost.model import ServiceName, namespace_of


class ConfigurationOperations:
    """The operations behind ``waypost apply``, ``diff`` and ``export``."""

    def __init__(
        self,
        registry: NodeRegistry,
        identities: IdentityOperations,
        protection: ServiceProtection,
        issuers: TrustedIssuers,
        webhooks: Webhooks,
        callers_of: Callable[[ServiceName], Sequence[str]],
    ) -> None:
        self._callers_of = callers_of
        self._protection = protection
        self._registry = registry
        self._node = registry.node
        self._identities = identities
        self._issuers = issuers
        self._webhooks = webhooks

    async def handle(self, request: ConfigurationRequest) -> ConfigurationResult:
        """Perform a request for the current principal.

        Raises:
            Invalid: An entry is invalid, a webhook is blocked, or a limit is exceeded.
            Denied: The principal may not declare an entry.
            Rejected: An entry belongs to another source, or the result would break a rule or cut
                off a client.
        """
        self._node.admit("list")
        await self._node.barrier()
        if (principal := PRINCIPAL.get()) is not None:
            principal.refresh()
        applicant = applicant_of(self._node.catalog, principal.identity.name if principal else "")

        if request.action == "export":
            return await self._export(applicant, request.configuration.namespace)

        # A viewer sees the changes that an admin would make, so a review needs no right to write.
        is_review = request.action == "diff" and applicant.grants.viewer
        if is_review:
            applicant = Applicant(applicant.identity, Grants(admin=True))
        command = await self._validated(request.configuration, applicant)
        changes = plan(self._node.catalog, command, applicant)
        if isinstance(changes, Refused):
            raise error_of(changes)
        self._refuse_silent_replacement(command, changes)

        warnings = self._evidence_warnings(command)
        warnings += self._prune_warnings(request.configuration, applicant)
        result = replace(self._result(command, changes), warnings=warnings)

        writes = [change for change in changes if change.action in ("add", "change", "take")]
        if not is_review:
            command = await self._admit(command, writes, is_diff=request.action == "diff")
        if not request.anyway and (refusal := await self._refusal_of(command, changes)):
            if request.action == "apply":
                raise Rejected(refusal)
            return replace(result, refusal=refusal)

        kinds = {change.kind for change in changes if change.is_write}
        if request.action == "diff" or not kinds:
            return result

        result = replace(result, enforced=self._newly_enforced(command))
        done = await self._registry.write_setting([command])
        unwrap(done.outcomes[0])
        if "trust" in kinds:
            await self._identities.purge_revoked()
        return replace(result, warnings=result.warnings + await self._warnings(command, writes))

    def _refuse_silent_replacement(self, command: Apply, changes: list[EntryChange]) -> None:
        """Refuse to change an identity that no file has declared, unless it is taken over.

        Such an identity comes from 'waypost allow', and a program may have its name by accident.
        """
        if command.takes_over:
            return

        for change in changes:
            is_replaced = (change.kind, change.action) == ("identities", "change")
            has_source = change.key in self._node.catalog.declarations.sources
            if is_replaced and not has_source and change.name not in WITHOUT_TOKEN:
                raise Rejected(
                    f"{key_text(change.key)}: The identity exists with other grants, and no file "
                    "has declared it. Pass --take-over to replace them, and keep its token."
                )

    def _prune_warnings(self, configuration: Apply, applicant: Applicant) -> list[str]:
        """Return a warning if a pipeline's prune leaves identities behind."""
        sources = self._node.catalog.declarations.sources
        if applicant.grants.admin or not configuration.prunes:
            return []

        warning = "An identity that is no longer in the files keeps its grants. Let an admin prune."
        for (kind, name), source in sources.items():
            is_own_identity = kind == "identities" and source.name == configuration.source
            if is_own_identity and name not in configuration.identities:
                return [warning]
        return []

    async def _refusal_of(self, command: Apply, changes: list[EntryChange]) -> str:
        """Return the message that lists the clients or callers that would be cut off, or ""."""
        for name in self._newly_enforced(command):
            if refusal := await self._protection.refusal_of(name, command.identities):
                return refusal
        return await self._identities.in_use.refusal_of(command, changes)

    def _newly_enforced(self, command: Apply) -> list[ServiceName]:
        wanted = (name for name, service in command.services.items() if service.mtls == "enforced")
        return [name for name in wanted if name not in self._node.catalog.enforced]

    async def _validated(self, configuration: Apply, applicant: Applicant) -> Apply:
        """Validate and normalize all entries, and return the command that applies them."""
        validate_header(configuration)
        entries = dict[EntryKey, Entry]()
        async for key, written in cooperatively(configuration.entries().items()):
            kind, written_name = key
            with _about(key):
                name, entry = validate_entry(written_name, written)
                if (kind, name) in entries:
                    raise Invalid("The entry appears twice. Remove one.", field="name")
                if isinstance(entry, DeclaredService) and applicant.may_read((kind, name)):
                    entry = self._with_stored_urls(name, entry)

            # A file also declares the identities of its programs, which only an admin may do. Skip
            # the unchanged ones, so that a pipeline can apply the same file.
            is_unchanged = kind == "identities" and entry == self._shown((kind, name), None)
            is_skipped = is_unchanged and applicant.grants.operate and not applicant.grants.admin
            if not is_skipped:
                entries[kind, name] = entry
        return configuration.with_entries(entries)

    def _with_stored_urls(self, name: str, service: DeclaredService) -> DeclaredService:
        """Fill in the URLs of the variables that are not set where the command runs."""
        before = self._node.catalog.declarations.of(name)
        for field, variable in service.variables.items():
            assert service.rollout is not None
            if getattr(service.rollout, field):
                continue
            if before.variables.get(field) == variable:
                url = {field: getattr(before.rollout, field)}
                service = replace(service, rollout=replace(service.rollout, **url))
        return service

    async def _admit(self, command: Apply, writes: list[EntryChange], *, is_diff: bool) -> Apply:
        """Check the changed trust rules and webhooks, and add the origins of the webhooks."""
        if newly_enforced := self._newly_enforced(command):
            with _about(("services", newly_enforced[0])):
                require_secured(self._node)

        services = dict(command.services)
        stored = self._node.catalog.declarations.services
        # The client's address is left out of the origin. The webhook would be allowed to call it,
        # but a CI runner's address soon belongs to another machine.
        origin = origin_of("", PRINCIPAL.get())
        admitted_urls = {""}  # An empty URL means that the webhook is not set.
        for change in writes:
            with _about(change.key):
                if change.kind == "trust" and change.action != "take":
                    self._identities.admit_rule(command.trust[change.name])
                elif change.kind == "services":
                    service = services[change.name]
                    if not is_diff:
                        _require_variables(service)
                    services[change.name] = await self._with_origin(
                        service, stored.get(change.name), origin, admitted_urls
                    )
        return replace(command, services=services)

    async def _with_origin(
        self,
        service: DeclaredService,
        before: DeclaredService | None,
        origin: str,
        admitted_urls: set[str],
    ) -> DeclaredService:
        """Set the origin of a service's webhooks. Validate new URLs, and add them to the set."""
        urls = _urls(service)
        if before is not None and _urls(before) == urls:
            return replace(service, origin=before.origin)
        if not any(urls):
            return service

        for field, url in zip(WEBHOOKS, urls, strict=True):
            if url not in admitted_urls:
                await self._webhooks.validate(url, origin, field)
                admitted_urls.add(url)
        return replace(service, origin=origin)

    def _evidence_warnings(self, command: Apply) -> list[str]:
        return [
            f"No caller of {name!r} has reported calls. Until one does, require_evidence rejects "
            f"every new version. {HOW_TO_REPORT}"
            for name, service in command.services.items()
            if service.rollout and service.rollout.require_evidence and not self._callers_of(name)
        ]

    async def _warnings(self, command: Apply, writes: list[EntryChange]) -> list[str]:
        """Load the new trust rules' keys, and list what the admin still has to do."""
        rules = [command.trust[change.name] for change in writes if change.kind == "trust"]
        failures = await asyncio.gather(*map(self._issuers.load, rules))
        warnings = [
            f"The trust rule {rule.name!r} was saved, but the node cannot load its keys "
            f"({failure}). Repair the issuer, or correct the rule."
            for rule, failure in zip(rules, failures, strict=True)
            if failure
        ]

        for change in writes:
            is_new_identity = change.kind == "identities" and change.action == "add"
            if is_new_identity and change.name not in WITHOUT_TOKEN:
                name = change.name
                warnings.append(
                    f"The identity {name!r} has no token yet. Run 'waypost rotate {name}'."
                )
        return warnings

    async def _export(self, applicant: Applicant, namespace: str) -> ConfigurationResult:
        """Return the stored entries that an applicant may read. The namespace "" selects all."""
        catalog = self._node.catalog
        changes = list[EntryChange]()
        entries = dict[EntryKey, Entry]()
        async for key in cooperatively(stored_keys(catalog)):
            kind, name = key
            source = catalog.declarations.sources.get(key)
            is_selected = (
                not namespace
                or (kind in NAMED_KINDS and namespace_of(name) == namespace)
                # Applying the export with --prune would otherwise remove the entry.
                or (source is not None and source.namespace == namespace)
            )
            if not is_selected or not applicant.may_read(key):
                continue

            like = DeclaredService(mtls="enforced") if name in catalog.enforced else None
            if entry := self._shown(key, like):
                changes.append(EntryChange(kind, name, "keep", source))
                entries[key] = entry

        warnings = [
            f"The service {name!r} enforces mutual TLS, but is not declared. To keep that in a "
            'file, declare it with mtls = "enforced".'
            async for name in cooperatively(list(catalog.enforced))
            if name not in catalog.declarations.services
            and namespace in ("", namespace_of(name))
            and applicant.may_read(("services", name))
        ]
        return ConfigurationResult(changes, Apply("").with_entries(entries), warnings)

    def _result(self, command: Apply, changes: list[EntryChange]) -> ConfigurationResult:
        """Return the changes, with the stored values of the entries that they affect."""
        keys = (change.key for change in changes if change.action != "keep")
        wanted = command.entries()
        entries = {key: entry for key in keys if (entry := self._shown(key, wanted.get(key)))}
        return ConfigurationResult(changes, Apply("").with_entries(entries))

    def _shown(self, key: EntryKey, wanted: Entry | None) -> Entry | None:
        """Return the result of ``stored_entry`` without its secrets."""
        entry = stored_entry(self._node.catalog, key, wanted)
        return entry.without_secrets if isinstance(entry, DeclaredService) else entry


def _urls(service: DeclaredService) -> tuple[str, ...]:
    return tuple(getattr(service.rollout, field, "") for field in WEBHOOKS)


def _require_variables(service: DeclaredService) -> None:
    for field, variable in service.variables.items():
        if not getattr(service.rollout, field):
            raise Invalid(
                f"The variable ${variable} in {field}_env is not set, and the registry has no "
                "earlier value. Set it to the webhook's URL.",
                field=f"{field}_env",
            )


@contextmanager
def _about(key: EntryKey) -> Generator[None]:
    """Name an entry in the errors of the ``with`` block."""
    try:
        yield
    except Invalid as error:
        raise Invalid(f"{key_text(key)}: {error.message}", field=error.field) from None
    except (Denied, Rejected) as error:
        kind = Denied if isinstance(error, Denied) else Rejected
        raise kind(f"{key_text(key)}: {error.message}") from None
