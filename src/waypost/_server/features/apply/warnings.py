"""The warnings that ``waypost apply`` and ``diff`` print beside their changes."""

import asyncio
from collections.abc import Callable, Sequence

from waypost._base.protocol.access.credentials import WITHOUT_TOKEN
from waypost._base.protocol.native.commands import Apply
from waypost._base.protocol.native.declarations import (
    EntryChange,
)
from waypost._base.protocol.routing.rollouts import HOW_TO_REPORT
from waypost._server.catalog.configuration.declarations import (
    Applier,
)
from waypost._server.catalog.state import Catalog
from waypost._server.features.access.trusted_issuers import TrustedIssuers
from waypost.model import ServiceName


def evidence_warnings(
    command: Apply, callers_of: Callable[[ServiceName], Sequence[str]]
) -> list[str]:
    """Warn about each service whose rollouts need the reports of callers, although it has none."""
    return [
        f"No caller of {name!r} has reported calls. Until one does, require_evidence rejects "
        f"every new version. {HOW_TO_REPORT}"
        for name, service in command.services.items()
        if service.rollout and service.rollout.require_evidence and not callers_of(name)
    ]


def prune_warnings(catalog: Catalog, configuration: Apply, applier: Applier) -> list[str]:
    """Warn if a prune leaves identities behind, because only an admin may remove them."""
    if applier.grants.admin or not configuration.prunes:
        return []

    warning = "An identity that is no longer in the files keeps its grants. Let an admin prune."
    for (kind, name), source in catalog.declarations.sources.items():
        is_own_identity = kind == "identities" and source.name == configuration.source
        if is_own_identity and name not in configuration.identities:
            return [warning]
    return []


async def follow_up_warnings(
    issuers: TrustedIssuers, command: Apply, writes: list[EntryChange]
) -> list[str]:
    """Load the keys of the trust rules that were written, and list what the admin must still do."""
    rules = [command.trust[change.name] for change in writes if change.kind == "trust"]
    failures = await asyncio.gather(*map(issuers.load, rules))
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
            warnings.append(f"The identity {name!r} has no token yet. Run 'waypost rotate {name}'.")
    return warnings
