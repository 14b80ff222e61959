"""The ``waypost sync`` command, which mirrors instances from one registry to another."""

import os
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any, Final
lazy import asyncio

import click

from waypost._base.os import signals
from waypost._base.os.terminal import is_writable
from waypost._cli import exits
from waypost._cli.option_rules import Excludes, with_rules
from waypost._cli.options import Word, duration, json_option
from waypost._cli.output import is_for_people, print_json, print_list
lazy from waypost._base.os.stderr_log import log_to_stderr
lazy from waypost._compat.sync.backend import Backend, open_backend
lazy from waypost._compat.sync.entries import SyncStep, address_of
lazy from waypost._compat.sync.location import parse_location
lazy from waypost._compat.sync.loop import Sync
lazy from waypost.model import NO_PORT, Instance

# The default of `--hold`. If the source registry restarts and loses its instances, five minutes is
# enough for the providers to register again.
HOLD: Final = "5m"

# The maximum number of rows to print in a table. The limit avoids flooding the terminal. It does
# not apply to JSON output.
ROWS_MAX: Final = 200

_FILE: Final = click.Path(exists=True, dir_okay=False)


@with_rules(Excludes("OPERATION --dry-run", "--hold --ready-file"))
@click.command()
@click.argument("operation", type=Word(["diff", "remove"]), required=False, metavar="[diff|remove]")
@click.option("--from", "from_url", required=True, metavar="URL", help="The source registry.")
@click.option(
    "--to",
    "to_url",
    default="waypost://",
    metavar="URL",
    help="The target registry. [default: $WAYPOST]",
)
@click.option(
    "--both-ways", is_flag=True, help="Also copy instances from the target to the source."
)
@click.option(
    "--service",
    "services",
    multiple=True,
    metavar="NAME",
    help="Only copy this service, or the services that match a pattern such as 'shop-*'. Can "
    "be repeated.",
)
@click.option(
    "--hold",
    type=duration,
    default=HOLD,
    show_default=True,
    help="How long to keep synced instances if most source instances disappear together.",
)
@click.option(
    "--dry-run", is_flag=True, help="Show the planned changes and exit without applying them."
)
@click.option(
    "--from-token-file", type=_FILE, help="A file with the token or USER:PASSWORD for the source."
)
@click.option(
    "--to-token-file", type=_FILE, help="A file with the token or USER:PASSWORD for the target."
)
@click.option("--from-ca", type=_FILE, help="Connect to the source with TLS and trust this CA.")
@click.option("--to-ca", type=_FILE, help="Connect to the target with TLS and trust this CA.")
@click.option(
    "--ready-file",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Create FILE while the sync works and delete it otherwise, for a readiness probe.",
)
@click.option("-v", "--verbose", is_flag=True, help="Log every write.")
@json_option
def sync(
    operation: str | None,
    both_ways: bool,
    services: tuple[str, ...],
    hold: float,
    dry_run: bool,
    ready_file: Path | None,
    verbose: bool,
    **options: Any,
) -> int:
    """Continuously copy instances between two registries.

    The copies remain after the command exits. Use 'waypost sync remove' to delete them. 'waypost
    sync diff' lists the differences between the registries and exits with code 5 if there are any.

    \b
    Registry URLs:
      consul://HOST:8500[?dc=NAME]
      etcd://HOST:2379[/PREFIX][?layout=grpc|go-zero|dynamo]
      eureka://HOST:8761
      kubernetes://[HOST:6443]/NAMESPACE[?flat=true]
      nacos://HOST:8848[?namespace=ID&groups=A,B]
      waypost://HOST:8300
      zookeeper://HOST:2181[/PATH][?layout=curator|spring|dubbo]
    """

    def backend_of(side: str) -> Backend:
        """Open the registry that the options of one side, "from" or "to", describe."""
        url = options[f"{side}_url"]
        return open_backend(
            parse_location(url, options[f"{side}_token_file"], options[f"{side}_ca"])
        )

    source = backend_of("from")
    target = backend_of("to")
    work = Sync(source, target, both_ways=both_ways, hold_s=hold, services=services)
    log_to_stderr(verbose=verbose)

    if operation == "remove":
        steps = asyncio.run(work.remove_copies(dry_run=dry_run))
        _print_steps(steps, "There are no copies to remove.")
        return exits.REFUSED if any(step.action == "skip" for _, step in steps) else exits.OK

    if operation == "diff" or dry_run:
        steps = asyncio.run(work.differences())
        # If the URL specifies the wrong data layout, none of the source's entries can be parsed, so
        # no differences are found. Detect this case to avoid reporting that the registries are in
        # sync.
        is_blind = bool(source.unreadable) and not _has_originals(source)
        if is_blind:
            _print_steps(steps, "No instances could be read from the source.")
        else:
            _print_steps(steps, "The registries are in sync.")

        # Only 'diff' reports differences in its exit code. A dry run succeeds.
        has_failed = operation == "diff" and (bool(steps) or is_blind)
        return exits.NOT_AS_WANTED if has_failed else exits.OK

    asyncio.run(run_until_stopped(work, ready_file))
    return exits.OK


def _has_originals(backend: Backend) -> bool:
    """Return True if a registry has an instance that no sync has written."""
    for entries in backend.services.values():
        if any(not entry.source for entry in entries.values()):
            return True
    return False


async def run_until_stopped(work: Sync, ready_file: Path | None) -> None:
    """Run a sync until SIGTERM or SIGINT, printing JSON events if the output is piped."""

    def report(event: dict[str, object]) -> None:
        _set_ready(ready_file, is_ready=work.is_ready)
        # Drop the event if stdout is closed or full, so that a slow reader cannot block the sync.
        with suppress(OSError):
            if not is_for_people() and is_writable(sys.stdout.fileno()):
                print_json(event)

    if ready_file and not (ready_file.parent.is_dir() and os.access(ready_file.parent, os.W_OK)):
        raise click.UsageError(f"Cannot write to {ready_file.parent}. Change --ready-file.")
    _set_ready(ready_file, is_ready=False)  # A killed sync leaves the file behind.

    work.on_ready = lambda source, to: report(
        {"event": "ready", "from": source.name, "to": to.name}
    )
    work.on_warnings = lambda warnings: report(
        {"event": "warnings", "warnings": warnings, "is_failing": work.is_failing}
    )

    running = asyncio.create_task(work.run())
    signals.on_signals(signals.STOP, lambda _: running.cancel())
    try:
        with suppress(asyncio.CancelledError):
            await running
    finally:
        _set_ready(ready_file, is_ready=False)


def _set_ready(file: Path | None, *, is_ready: bool) -> None:
    if file and is_ready:
        file.touch()
    elif file:
        file.unlink(missing_ok=True)


def _print_steps(steps: list[tuple[Backend, SyncStep]], if_none: str) -> None:
    """Print the steps of a sync as a table or as JSON. ``if_none`` replaces an empty table."""

    def address(instance: Instance) -> str:
        return instance.host if instance.port == NO_PORT else address_of(instance)

    rows = [
        {
            "in": backend.name,
            "action": step.action,
            "service": step.entry.instance.shown_service,
            "id": step.entry.instance.id,
            "address": address(step.entry.instance),
            "why": step.why,
        }
        for backend, step in steps
    ]

    shown = ("in", "action", "service", "address", "why")
    counts = Counter(row["action"] for row in rows)
    summary = ", ".join(f"{action}: {count}" for action, count in counts.items())
    if len(rows) > ROWS_MAX:
        summary += f" (showing the first {ROWS_MAX}; use --json to see all)"
    print_list(
        {"differences": rows},
        ("REGISTRY", "ACTION", "SERVICE", "ADDRESS", "REASON"),
        [[row[name] for name in shown] for row in rows[:ROWS_MAX]],
        summary,
        if_empty=if_none,
    )
