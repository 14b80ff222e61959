"""The ``waypost resolve`` command, which looks up the instances of a service."""

import time
from typing import Any

import click

import waypost
from waypost._base.os.rng import random
from waypost._base.os.terminal import warn
from waypost._base.protocol.calls.call_settings import DEFAULT_POLICY
from waypost._base.protocol.json_views import instance_view
from waypost._base.protocol.routing.queries import matching
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._cli import output
from waypost._cli.client_commands import client_command
from waypost._cli.options import Word, distinct_keys, pair
from waypost._client.balance.pool import ServicePool
from waypost._client.balance.refusal import why_none
from waypost._client.registry import core_of
from waypost.errors import NoInstance, UnknownService
from waypost.model import AS_OF_KEY, HEALTHS, Query, is_resolvable


@click.command()
@click.argument("name")
@click.option("--one", is_flag=True, help="Pick a single instance, following the service's split.")
@click.option(
    "--health",
    type=Word(["resolvable", "any", *HEALTHS]),
    default="resolvable",
    show_default=True,
    help="Only show instances in this health state. 'resolvable' matches the instances that "
    "should receive traffic, and 'any' matches all.",
)
@click.option(
    "--tag", "tags", multiple=True, help="Only show instances with this tag. Can be repeated."
)
@click.option("--zone", default="", help="Only show instances in this zone.")
@click.option(
    "--meta",
    type=pair,
    callback=distinct_keys,
    metavar="KEY=VALUE",
    multiple=True,
    help="Only show instances with this metadata entry. Can be repeated.",
)
@click.option("--version", default="", help="Only show this version, even if it gets no calls.")
@client_command("resolve {name!r}")
async def resolve(
    registry: waypost.Registry,
    name: str,
    one: bool,
    meta: tuple[tuple[str, str], ...],
    **conditions: Any,
) -> None:
    """Show the instances of the service NAME that should receive traffic.

    If the registry is unreachable, the last cached result is shown, with a warning on stderr. Use
    NAME.SITE to look up the instances at a specific site.

    \b
    Exit codes: 0 success, 1 unknown service, 2 no usable instance,
    3 registry unavailable and no cached result, 4 token or request rejected.
    """
    result = await registry.resolve(name, meta=dict(meta), **conditions)

    records = result.records
    # The registry adds this key to the instances of another site while it cannot reach that site.
    cut_off = sorted({record.site for record in records if AS_OF_KEY in record.instance.meta})
    if cut_off:
        warn(
            f"Site {', '.join(cut_off)} is unreachable. Showing its instances as of "
            f"{result.age:.0f} s ago."
        )

    if one and records:
        pool = ServicePool(DEFAULT_POLICY, random=random, clock=time.monotonic_ns, service=name)
        has_versions = len({record.instance.version for record in records}) > 1
        pool.replace(records, rule=await _rule_of(registry, name) if has_versions else None)
        records = (pool.pick().record,)

    age_ms = round(result.age * 1000)
    if output.is_for_people():
        if records:
            note = output.freshness_text(result.revision, age_ms, result.source)
            output.print_instances(records, note)
    else:
        views = [instance_view(record) for record in records]
        document: dict[str, object] = {
            "service": core_of(registry).namespace.qualify(name),
            "revision": result.revision,
            "age_ms": age_ms,
            "source": result.source,
        }
        if one:
            document["instance"] = views[0] if views else None
        else:
            document["instances"] = views
        output.print_json(document)

    if not records:
        await _explain_none(registry, name, {**conditions, "meta": dict(meta)})


async def _rule_of(registry: waypost.Registry, name: str) -> RoutingRule | None:
    """Return the service's routing rule from a watch, which also caches it for an outage."""
    service = core_of(registry).service(name, DEFAULT_POLICY)
    await service.ready()
    return service.live_view.rule


async def _explain_none(registry: waypost.Registry, name: str, conditions: dict[str, Any]) -> None:
    """Raise an error that explains why the result is empty."""
    registered = (await registry.resolve(name, health="any")).records
    if not registered:
        raise UnknownService(
            "No instance is registered. Check the name with 'waypost list services', or start a "
            "provider."
        )

    health = conditions.pop("health")
    matches = matching(registered, Query(**conditions))
    if not matches or health != "resolvable":
        given = [f"--{key.removesuffix('s')}" for key, value in conditions.items() if value]
        options = "--health" if matches else ", ".join(given)
        raise NoInstance(
            f"No instance of {name} matches the filters ({len(registered)} registered). "
            f"Check {options}."
        )

    usable = sorted({record.instance.version for record in matches if is_resolvable(record)})
    if usable:
        raise NoInstance(
            f"The healthy instances of {name} have versions that get no calls "
            f"({', '.join(map(repr, usable))}). See 'waypost describe {name}', or list them with "
            "--health any."
        )
    raise NoInstance(why_none(name, matches))
