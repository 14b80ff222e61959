"""``waypost resolve NAME``: which instances a consumer should use now."""

import time
from typing import Any

import click

import waypost
from waypost._cli import output
from waypost._cli.client_calls import client_command
from waypost._cli.options import Word, duration, pair, parse_local_time
from waypost._cli.terminal import warn
from waypost._client.rng import random
from waypost._protocol.json_views import instance_view
from waypost.balance import DEFAULT_POLICY, POLICIES, PolicyName, Pool
from waypost.balance.refusal import why_none
from waypost.errors import NoInstance, UnknownService
from waypost.model import AS_OF_KEY, HEALTHS, Query, resolvable


@click.command(short_help="Show the instances to use now.")
@click.argument("name")
@click.option("--one", is_flag=True, help="Choose one of them.")
@click.option(
    "--policy",
    type=Word(sorted(POLICIES)),
    help="How --one chooses: by least response time unless you say.",
)
@click.option(
    "--health",
    type=Word(["resolvable", "any", *HEALTHS]),
    default="resolvable",
    show_default=True,
    help="Only of this health; 'resolvable' are those that should be used, 'any' is all.",
)
@click.option("--tag", "tags", multiple=True, help="Only with this tag; repeatable.")
@click.option("--zone", default="", help="Only in this zone.")
@click.option(
    "--meta",
    type=pair,
    metavar="KEY=VALUE",
    multiple=True,
    help="Only with this pair; repeatable.",
)
@click.option(
    "--consistency",
    type=Word(["default", "linearizable"]),
    default="default",
    show_default=True,
    help="'linearizable' sees every write that was acknowledged before.",
)
@click.option("--max-stale", type=duration, help="Fail rather than answer from older data.")
@click.option(
    "--at",
    "at_ms",
    type=parse_local_time,
    help="As it was then: 02:50, 2h, or a date with its time.",
)
@client_command("resolve {name!r}")
async def resolve(
    registry: "waypost.Registry",
    name: str,
    one: bool,
    policy: PolicyName | None,
    meta: tuple[tuple[str, str], ...],
    at_ms: int | None,
    **conditions: Any,
) -> None:
    """Show the instances of a service that a consumer should use now.

    While no registry answers, the last known answer is shown, with a warning on stderr.
    NAME.SITE asks for the instances at one site.

    \b
    Exit codes: 0 found, 1 unknown name, 2 known but none to be used,
    3 no answer and nothing cached.
    """
    if policy is not None and not one:
        raise click.UsageError("--policy says how --one chooses: add --one")
    if at_ms is not None:
        from waypost._cli.history import print_service_at

        if at_ms > (time.time() + 1) * 1000:
            raise click.UsageError("--at is in the future: give a moment that has passed")
        if one:
            raise click.UsageError("--one chooses among the present instances: leave out --at")
        query = Query(conditions["health"], conditions["tags"], conditions["zone"], meta=dict(meta))
        await print_service_at(registry, name, at_ms, query)
        return
    result = await registry.resolve(name, meta=dict(meta), **conditions)
    if result.source in ("cache", "disk"):
        warn(f"no registry answers: this is what was last known, {result.age:.0f} s ago")
    records = result.records
    if cut_off := sorted({each.site for each in records if AS_OF_KEY in each.instance.meta}):
        warn(f"no link to site {', '.join(cut_off)}: this is how it was {result.age:.0f} s ago")
    if one and records:
        pool = Pool(policy or DEFAULT_POLICY, random=random, clock=time.monotonic_ns, service=name)
        pool.replace(records)
        records = (pool.pick().record,)
    age_ms = round(result.age * 1000)
    if output.is_for_people():
        if records:
            note = output.freshness_text(result.revision, age_ms, result.source)
            output.print_instances(records, note)
    else:
        views = [instance_view(record) for record in records]
        found = {"instance": views[0] if views else None} if one else {"instances": views}
        freshness = {"revision": result.revision, "age_ms": age_ms, "source": result.source}
        output.print_json({"service": name, **freshness, **found})
    if not records:
        await _explain_none(registry, name)


async def _explain_none(registry: "waypost.Registry", name: str) -> None:
    """Raise why nothing was found."""
    registered = (await registry.resolve(name, health="any")).records
    if not registered:
        raise UnknownService(
            "no instance is registered: check the name, or start a provider ('waypost services' "
            "lists what there is)"
        )
    if resolvable(registered):
        raise NoInstance(
            f"{len(registered)} registered, and none of them meets the conditions: leave some out"
        )
    raise NoInstance(why_none(name, registered))
