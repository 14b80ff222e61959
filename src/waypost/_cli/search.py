"""The ``waypost list matches`` command, which searches the registry."""

from collections.abc import Iterator

import click
import msgspec

import waypost
from waypost._cli import output
from waypost._cli.client_calls import client_command, namespace_notes
from waypost._client.registry import core_of
from waypost._net.host_port import join_host_port
from waypost._protocol.native.search import SearchResults
from waypost._protocol.native.wire import Inspect


@click.command("matches", short_help="Search the services, instances, addresses, tags and keys.")
@click.argument("text")
@click.option(
    "--limit",
    type=click.IntRange(1, 1000),
    default=50,
    show_default=True,
    metavar="N",
    help="List at most this many services, instances and keys each.",
)
@client_command("search for {text!r}")
async def list_matches(registry: "waypost.Registry", text: str, limit: int) -> None:
    """List the services, instances and keys that contain TEXT, exact matches first.

    The search covers the names of services and keys, and the ids, addresses (HOST:PORT) and tags of
    instances. It ignores case, omits what your token may not read, and never reads a key's value.

    \b
    Exit codes: 0 success (also without a match), 3 registry unavailable.
    """
    body = await core_of(registry).inspect(Inspect("search", limit=limit, text=text))
    found = msgspec.json.decode(body, type=SearchResults)

    notes = namespace_notes(registry, "searched")
    output.print_list(
        found,
        ("KIND", "NAME", "ID", "ADDRESS", "DETAILS"),
        _rows(found),
        *_omissions(found),
        *notes,
        if_empty=" ".join((f"Nothing that you may read contains {text.strip()!r}.", *notes)),
    )


def _rows(found: SearchResults) -> Iterator[tuple[str, str, str, str, str]]:
    for service in found.services:
        yield "service", service.service, "", "", output.count_text(service.instances, "instance")
    for each in found.instances:
        health = f"{each.health} (suspect)" if each.suspect else each.health
        details = f"{health}, tags {' '.join(each.tags)}" if each.tags else health
        yield "instance", each.service, each.id, join_host_port(each.host, each.port), details
    for key in found.keys:
        yield "key", key.key, "", "", key.namespace and f"namespace {key.namespace}"


def _omissions(found: SearchResults) -> Iterator[str]:
    for kind, shown, count in (
        ("services", len(found.services), found.service_count),
        ("instances", len(found.instances), found.instance_count),
        ("keys", len(found.keys), found.key_count),
    ):
        if shown < count:
            yield f"Showing {shown} of {count} {kind}. Use a longer text, or raise --limit."
