"""Validate a configuration, compare it with the catalog, and commit the changes.

The catalog's ``plan`` decides on the changes. This module adds the checks that need the network or
other nodes, and writes nothing to the log if nothing would change.
"""

from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from msgspec.structs import replace

from waypost._base.protocol.access.credentials import WITHOUT_TOKEN
from waypost._base.protocol.access.identities import Grants, Identity
from waypost._base.protocol.native.commands import Apply, Refused
from waypost._base.protocol.native.configuration import (
    ConfigurationRequest,
    ConfigurationResult,
    validate_entry,
    validate_header,
)
from waypost._base.protocol.native.declarations import (
    WEBHOOKS,
    DeclaredService,
    Entry,
    EntryChange,
    EntryKey,
    key_text,
)
from waypost._server.catalog.access.grants import viewed_namespace
from waypost._server.catalog.access.permissions import may_declare, missing_grants
from waypost._server.catalog.configuration.declarations import (
    Applier,
    applier_of,
    plan,
)
from waypost._server.features.access.identities import IdentityOperations
from waypost._server.features.access.trusted_issuers import TrustedIssuers
from waypost._server.features.apply.stored_entries import (
    describe_changes,
    export,
    may_review,
    shown_entry,
    with_visible_identities,
)
from waypost._server.features.apply.warnings import (
    evidence_warnings,
    follow_up_warnings,
    prune_warnings,
)
from waypost._server.features.mtls.protection import ServiceProtection
from waypost._server.features.mtls.service_certificates import require_secured
from waypost._server.registry.auth.principals import (
    PRINCIPAL,
    denied_to,
    origin_of,
    visible_identities,
)
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.writes.errors import error_of, unwrap
from waypost._server.runtime.chunking import cooperatively
from waypost._server.transport.webhooks import Webhooks
from waypost.errors import Denied, Invalid, Rejected
from waypost.model import ServiceName


class _Plan(NamedTuple):
    """A validated command, the changes that it would make, and their description for the client."""

    command: Apply
    changes: list[EntryChange]
    result: ConfigurationResult


class _WebhookOrigins:
    """Validates the webhook URLs of one request, and determines their origins.

    The origin that is stored with a service is a marker for "anywhere" if the applier may operate
    all services, and otherwise "".
    """

    def __init__(self, webhooks: Webhooks) -> None:
        self._webhooks = webhooks
        # Leave out the client's address. Otherwise the webhook could call that address, which in
        # the case of a CI runner soon belongs to another machine.
        self._origin = origin_of(address="", principal=PRINCIPAL.get())
        self._validated_urls = set[str]()

    async def origin_for(self, service: DeclaredService, stored: DeclaredService | None) -> str:
        """Return the origin to store with a service. Validate its webhooks if they have changed."""
        urls = _urls(service)
        if stored is not None and _urls(stored) == urls:
            return stored.origin
        if not any(urls):
            return service.origin

        for field, url in zip(WEBHOOKS, urls, strict=True):
            if url != "" and url not in self._validated_urls:
                await self._webhooks.validate(url, self._origin, field)
                self._validated_urls.add(url)
        return self._origin


class ApplyOperations:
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
        applier = applier_of(self._node.catalog, principal.identity.name if principal else "")

        if request.action == "export":
            result = await export(self._node.catalog, applier, request.configuration.namespace)
        elif request.action == "diff":
            result = await self._diff(request, applier)
        else:
            result = await self._apply(request, applier)
        return with_visible_identities(result, visible_identities(self._node))

    async def _diff(self, request: ConfigurationRequest, applier: Applier) -> ConfigurationResult:
        """Return the changes that an apply would make, and the reason why it would be refused."""
        if viewed_namespace(applier.grants):
            return await self._diff_in_namespace(request.configuration, applier)
        if applier.grants.viewer:
            # A viewer sees the changes that an admin would make. ``_checked`` is skipped,
            # because it would judge them by the viewer's own rights.
            as_admin = Applier(applier.identity, Grants(admin=True))
            command, changes, result = await self._plan(request.configuration, as_admin)
        else:
            command, changes, result = await self._plan(request.configuration, applier)
            command = await self._checked(command, changes, requires_variables=False)

        refusal = "" if request.anyway else await self._refusal_of(command, changes)
        return replace(result, refusal=refusal) if refusal else result

    async def _diff_in_namespace(
        self, configuration: Apply, applier: Applier
    ) -> ConfigurationResult:
        """Return the changes that an admin would make in the namespace of a viewer.

        The result has no refusal, because that lists the clients of all namespaces.
        """
        catalog = self._node.catalog
        as_admin = Applier(applier.identity, Grants(admin=True))
        for (kind, written_name), written in configuration.entries().items():
            with _naming_entry((kind, written_name)):
                name, entry = validate_entry(written_name, written)
            if not may_review(catalog, applier, (kind, name), entry):
                raise Denied(
                    f"{key_text((kind, name))}: The entry is outside the namespace "
                    f"{applier.grants.namespace!r}. Use a viewer without a namespace."
                )

        command, changes, result = await self._plan(configuration, as_admin)
        changes = [change for change in changes if may_review(catalog, applier, change.key, None)]
        return replace(describe_changes(catalog, command, changes), warnings=result.warnings)

    async def _apply(self, request: ConfigurationRequest, applier: Applier) -> ConfigurationResult:
        """Check the changes, and commit them if there are any."""
        command, changes, result = await self._plan(request.configuration, applier)
        command = await self._checked(command, changes, requires_variables=True)

        refusal = "" if request.anyway else await self._refusal_of(command, changes)
        if refusal:
            raise Rejected(refusal)

        if not any(change.is_write for change in changes):
            return result
        return await self._commit(command, changes, result)

    async def _plan(self, configuration: Apply, applier: Applier) -> _Plan:
        """Compare a configuration with the catalog, without changing anything."""
        command = await self._build_command(configuration, applier)
        _require_grants(command, applier)
        changes = plan(self._node.catalog, command, applier)
        if isinstance(changes, Refused):
            raise error_of(changes)
        self._refuse_silent_replacement(command, changes)

        warnings = evidence_warnings(command, self._callers_of)
        warnings += prune_warnings(self._node.catalog, configuration, applier)
        result = replace(describe_changes(self._node.catalog, command, changes), warnings=warnings)
        return _Plan(command, changes, result)

    async def _commit(
        self, command: Apply, changes: list[EntryChange], planned: ConfigurationResult
    ) -> ConfigurationResult:
        """Write a command to the log, and complete the result that was planned for it."""
        newly_enforced = self._newly_enforced(command)
        done = await self._registry.write_setting([command])
        unwrap(done.outcomes[0])
        if any(change.is_write and change.kind == "trust" for change in changes):
            await self._identities.purge_revoked()

        warnings = await follow_up_warnings(self._issuers, command, _stored_by(changes))
        return replace(planned, enforced=newly_enforced, warnings=planned.warnings + warnings)

    def _refuse_silent_replacement(self, command: Apply, changes: list[EntryChange]) -> None:
        """Refuse to change an identity that no file has declared, unless it is taken over.

        Such an identity comes from 'waypost allow', and a program may have its name by accident.
        The built-in identities in ``WITHOUT_TOKEN`` are exempt, because no program has their names.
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

    async def _refusal_of(self, command: Apply, changes: list[EntryChange]) -> str:
        """Return the message that lists the clients or callers that would be cut off, or ""."""
        for name in self._newly_enforced(command):
            if refusal := await self._protection.refusal_of(name, command.identities):
                return refusal
        return await self._identities.in_use.refusal_of(command, changes)

    def _newly_enforced(self, command: Apply) -> list[ServiceName]:
        """Return the services for which a command turns on the enforcement of mutual TLS."""
        wanted = (name for name, service in command.services.items() if service.mtls == "enforced")
        return [name for name in wanted if name not in self._node.catalog.enforced]

    async def _build_command(self, configuration: Apply, applier: Applier) -> Apply:
        """Return the command that applies a configuration.

        Each entry is validated and normalized, and missing webhook URLs are filled in.
        """
        validate_header(configuration)
        entries = dict[EntryKey, Entry]()
        async for key, written in cooperatively(configuration.entries().items()):
            kind, written_name = key
            with _naming_entry(key):
                name, entry = validate_entry(written_name, written)
                if (kind, name) in entries:
                    raise Invalid("The entry appears twice. Remove one.", field="name")
                # Stored URLs are secrets, so reusing them requires the right to read the entry.
                if isinstance(entry, DeclaredService) and applier.may_read((kind, name)):
                    entry = self._with_stored_urls(name, entry)

            if not self._is_skipped_for_pipeline((kind, name), entry, applier):
                entries[kind, name] = entry
        return configuration.with_entries(entries)

    def _is_skipped_for_pipeline(self, key: EntryKey, entry: Entry, applier: Applier) -> bool:
        """Return True if an entry is an unchanged identity, and the applier is a pipeline.

        A CI pipeline's identity may operate services, but is not an admin. A file also declares the
        identities of its programs, which only an admin may do. Without the unchanged identities, a
        pipeline can apply the same file as an admin.
        """
        kind, _ = key
        is_pipeline = applier.grants.operate and not applier.grants.admin
        if not is_pipeline or kind != "identities":
            return False
        return entry == shown_entry(self._node.catalog, key, wanted=None)

    def _with_stored_urls(self, name: str, service: DeclaredService) -> DeclaredService:
        """Fill in the missing webhook URLs of a service from its stored declaration.

        A file can take a URL from an environment variable. If that variable is not set on the
        applier's machine, the URL that the same variable supplied earlier stays in use.
        """
        before = self._node.catalog.declarations.of(name)
        for field, variable in service.variables.items():
            assert service.rollout is not None
            if getattr(service.rollout, field):
                continue
            if before.variables.get(field) == variable:
                url = {field: getattr(before.rollout, field)}
                service = replace(service, rollout=replace(service.rollout, **url))
        return service

    async def _checked(
        self, command: Apply, changes: list[EntryChange], *, requires_variables: bool
    ) -> Apply:
        """Check that the principal may store the new mutual TLS settings, trust rules and webhooks.

        With ``requires_variables``, a webhook whose URL should come from a variable must have one.

        Returns:
            The command, with the origin (see ``_WebhookOrigins``) of each service that is written.
        """
        if newly_enforced := self._newly_enforced(command):
            with _naming_entry(("services", newly_enforced[0])):
                require_secured(self._node)

        stored = self._node.catalog.declarations.services
        webhooks = _WebhookOrigins(self._webhooks)
        services = dict(command.services)
        for change in _stored_by(changes):
            name = change.name
            with _naming_entry(change.key):
                # The action "take" changes only the source of a rule, and not the rule itself.
                if change.kind == "trust" and change.action != "take":
                    self._identities.admit_rule(command.trust[name])
                elif change.kind == "services":
                    service = command.services[name]
                    if requires_variables:
                        _require_variables(service)
                    origin = await webhooks.origin_for(service, stored.get(name))
                    services[name] = replace(service, origin=origin)
        return replace(command, services=services)


def _stored_by(changes: list[EntryChange]) -> list[EntryChange]:
    """Return the changes that add an entry, change it, or take it over from another source."""
    return [change for change in changes if change.action in ("add", "change", "take")]


def _urls(service: DeclaredService) -> tuple[str, ...]:
    """Return the URL of each webhook in ``WEBHOOKS``, with "" for those that are not set."""
    return tuple(getattr(service.rollout, field, "") for field in WEBHOOKS)


def _require_variables(service: DeclaredService) -> None:
    for field, variable in service.variables.items():
        if not getattr(service.rollout, field):
            raise Invalid(
                f"The variable ${variable} in {field}_env is not set, and the registry has no "
                "earlier value. Set it to the webhook's URL.",
                field=f"{field}_env",
            )


def _require_grants(command: Apply, applier: Applier) -> None:
    """Raise ``Denied`` for the first entry that the applier may not declare.

    The advice covers all entries, so that one command of an admin is enough.
    """
    for key in command.entries():
        if not may_declare(applier.grants, key):
            missing = missing_grants(Identity(applier.identity, applier.grants, 0), command)
            with _naming_entry(key):
                raise denied_to(PRINCIPAL.get(), "add or change this entry", *missing)


@contextmanager
def _naming_entry(key: EntryKey) -> Generator[None]:
    """Name an entry in the errors of the ``with`` block."""
    try:
        yield
    except Invalid as error:
        raise Invalid(f"{key_text(key)}: {error.message}", field=error.field) from None
    except (Denied, Rejected) as error:
        kind = Denied if isinstance(error, Denied) else Rejected
        raise kind(f"{key_text(key)}: {error.message}") from None
