"""The ``waypost split`` command, which sets, shows, lists and removes traffic splits."""

import re
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import click
import msgspec

import waypost
from waypost._base.os.terminal import warn
from waypost._base.protocol.missing_sites import MissingSites
from waypost._base.protocol.routing.offers import Offers
from waypost._base.protocol.routing.rules import (
    RoutingRule,
    Split,
    shares_text,
    split_of,
)
from waypost._cli import output
from waypost._cli.client_commands import client_command, in_namespace
from waypost._cli.output import echo
from waypost._cli.requests_ahead import requests_ahead
from waypost._client.registry import core_of
from waypost.errors import did_you_mean
from waypost.model import Record, is_pickable
from waypost.model._names import command_argument


def _share(text: str) -> tuple[str, float]:
    """Parse ``VERSION=PERCENT``. The version may be empty, or may contain an equals sign."""
    version, equals, percent = text.rpartition("=")
    if equals:
        with suppress(ValueError):
            return version, float(percent.removesuffix("%"))
    raise click.BadParameter(f"Expected VERSION=PERCENT, such as 2.14=95, but got {text!r}.")


def _action(arguments: dict[str, Any]) -> str:
    if arguments["remove"]:
        verb = "remove"
    elif arguments["shares"]:
        verb = "set"
    else:
        verb = "get"
    return f"{verb} the split of {arguments['name']}"


@click.command()
@click.argument("name")
@click.argument("shares", type=_share, nargs=-1, metavar="[VERSION=PERCENT]...")
@click.option(
    "--remove", is_flag=True, help="Remove the split, so that calls follow the instances."
)
@client_command(_action)
async def split(
    registry: waypost.Registry,
    name: str,
    shares: tuple[tuple[str, float], ...],
    remove: bool,
) -> None:
    """Set or show the percentage of calls that each version of the service NAME receives.

    The percentages must add up to 100, and do not depend on the number of instances. A split
    suspends automatic rollouts, and stays until you remove it or start a rollout.

    \b
      waypost split orders 2.14=95 2.15=5
      waypost split orders
      waypost split orders --remove

    \b
    Exit codes: 0 success, 4 a rollout is in progress.
    """
    if remove and shares:
        raise click.UsageError("--remove takes only a service name. Give NAME and no shares.")
    if len(dict(shares)) < len(shares):
        raise click.UsageError("A version has two shares. Name each version once.")
    if re.search(r"=[0-9.]+%?$", name) and not remove:
        raise click.UsageError(f"{name!r} is not a service name. Give NAME before the shares.")

    if shares:
        await registry.split(name, dict(shares))
    elif remove:
        await registry.remove_split(name)
    await _show(registry, name)


@click.command("splits")
@client_command("list the splits")
async def list_splits(registry: waypost.Registry) -> None:
    """List the splits of all services."""
    listed = await registry.splits()
    listed = msgspec.structs.replace(listed, splits=in_namespace(registry, listed.splits))
    rows = ((stored.service, shares_text(stored.shares)) for stored in listed.splits)
    output.print_list(listed, ("SERVICE", "SHARES"), rows, if_empty="There are no splits.")
    if listed.has_more:
        warn("The list was too long and is incomplete. Show the split of one service.")


async def _show(registry: waypost.Registry, name: str) -> None:
    records: Sequence[Record] = ()
    async with requests_ahead() as ahead:
        resolved = ahead.start(registry.resolve(name, health="any"))
        splits = (await registry.splits(name)).splits
        with suppress(MissingSites):
            records = (await resolved).records
    shown = splits[0] if splits else split_of(await core_of(registry).full_name(name), None)

    healthy = Counter[str]()  # A version without a healthy instance is included with 0.
    for record in records:
        healthy[record.instance.version] += 1 if is_pickable(record) else 0

    if not output.is_for_people():
        output.print_json(msgspec.structs.asdict(shown) | {"healthy": healthy})
    elif not splits:
        echo(
            f"{name} has no split. "
            f"Run 'waypost describe {command_argument(shown.service)}' "
            "to see which versions get calls."
        )
    else:
        rows = (
            (version or "(none)", f"{shown.shares.get(version, 0):g}%", str(healthy[version]))
            for version in dict.fromkeys([*shown.shares, *sorted(healthy)])
        )
        output.print_table(("VERSION", "SHARE", "HEALTHY INSTANCES"), rows)

    if records:
        _warn_of_unserved(shown, records, healthy)
    else:
        names = [summary.shown_service for summary in (await registry.services()).services]
        warn(f"The service {name!r} has no instances.{did_you_mean(name, names)}")


def _warn_of_unserved(shown: Split, records: Sequence[Record], healthy: Counter[str]) -> None:
    """Warn of the versions that have a share of the calls, but no healthy instance."""
    rule = RoutingRule(shown.shares, rejected=shown.rejected)
    # These versions get calls. A version can get calls without a healthy instance, if its instances
    # are only suspect, which means that the registry has lost contact with them.
    usable = sorted(Offers(rule, records).counts)
    wanted = [version for version, share in shown.shares.items() if share]

    for version in wanted:
        if version in usable and not healthy[version]:
            warn(
                f"Version {version!r} has only suspect instances, which keep its share until "
                "they are evicted. Check their connection to the registry."
            )

    if unserved := [version for version in wanted if version not in usable]:
        effect = f"Calls go to version {_either(usable)}" if usable else "Calls fail"
        warn(
            f"No healthy instance has version {_either(unserved)}. {effect} until "
            f"one does. The registered versions are {', '.join(map(repr, sorted(healthy)))}."
        )


def _either(versions: list[str]) -> str:
    return " or ".join(map(repr, versions))
