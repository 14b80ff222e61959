"""Refuses a release that conflicts with the state of the registry.

An *entry* is one declaration of the application's file, such as a service or an identity. The
registry stores each entry under a *source*, which is the application's name.
"""

from collections.abc import Sequence

import waypost
from waypost._application.environments import in_environment
from waypost._application.files import Configuration
from waypost._client.admin import request_protection
from waypost._client.registry import core_of
from waypost._deploy.on_machine.entry_client import apply_command_line
from waypost._deploy.on_machine.survey import ReleaseFolder
from waypost._protocol.access.mutual_tls import ProtectionRequest
from waypost._protocol.native.applications import environment_of
from waypost._protocol.native.configuration import ConfigurationResult
from waypost._protocol.native.declarations import NAMED_KINDS
from waypost._protocol.routing.readiness import ReadyRequest
from waypost.errors import Rejected


def refuse_foreign_names(release: ReleaseFolder, difference: ConfigurationResult) -> None:
    """Raise ``Rejected`` if another source has a program's entry, even an equal one."""
    declared_names = release.declared_names.values()
    identities = release.identities.values()

    for change in difference.changes:
        is_of_program = change.name in declared_names and change.kind in NAMED_KINDS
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
                f"'{apply_command_line(release)} --take-over'."
            )


def refuse_access_to_environments(release: ReleaseFolder, exported: ConfigurationResult) -> None:
    """Raise ``Invalid`` if production would get a grant for a deployed environment.

    An *environment* is a copy of the application under a derived source, such as "shop.staging".
    """
    sources = {change.owner.name for change in exported.changes if change.owner}
    for source in sorted(sources):
        environment = environment_of(source)
        application = source.removesuffix(f".{environment}")
        if application == release.source:
            _require_separation(release.configuration, environment)


def _require_separation(production: Configuration, environment: str) -> None:
    """Raise ``Invalid`` if a file would connect production with an environment.

    The conversion of the file for that environment makes this check.
    """
    in_environment(production, environment)


async def refuse_enforced_mtls(server: str, service: str) -> None:
    """Raise ``Rejected`` if a service that would start without mutual TLS needs it."""
    protection = await request_protection(server, ProtectionRequest(service))
    if protection.setting == "enforced":
        raise Rejected(
            f"The registry enforces mutual TLS for {service}, but this release does not use "
            'it. Add mtls = "enforced" to the file, or run '
            f"'waypost mtls {service} --back'."
        )


async def refuse_rejected(
    registry: "waypost.Registry", name: str, service: str, versions: Sequence[str]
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
