"""``waypost snapshot save|restore|inspect``: backups, and what is in a file or a directory."""

import asyncio
import contextlib
import os
import sys
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click
import msgspec

from waypost._cli import exits, output
from waypost._cli.client_calls import report_failure
from waypost._cli.options import is_given, json_option, server_option
from waypost._cli.terminal import echo
from waypost._client.admin import read_backup
from waypost.errors import CorruptData, Unavailable, WaypostError

if TYPE_CHECKING:
    from waypost._protocol.wire import Consistency
    from waypost._server.cluster.inspection import (
        Contents,
        DirectoryContents,
        EpochReport,
        SnapshotFile,
    )

_READ_BYTES: Final = 1 << 18
_HTTP_TIMEOUT_S: Final = 30.0
_PROGRESS_EVERY_S: Final = 0.1


@click.group(short_help="Back up, look into backups, restore.")
def snapshot() -> None:
    """Back up what a registry holds, look into backups and data directories, restore."""


@snapshot.command()
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@server_option
@click.option(
    "--http",
    "http_address",
    envvar="WAYPOST_HTTP",
    metavar="HOST:PORT",
    help="Ask a node by HTTP instead, at this address.  [env: WAYPOST_HTTP, where neither --server "
    "nor $WAYPOST says which registry]",
)
@click.option(
    "--stale",
    is_flag=True,
    help="Take what that node knows, without asking a majority whether it is the newest.",
)
@json_option
def save(file: Path, server: str, http_address: str | None, stale: bool) -> int:
    """Write what the registry holds now into FILE, which only you can read.

    The state is that of one moment, with everything that was acknowledged before; the registry
    goes on meanwhile.  FILE appears when it is whole and verified.
    """
    from waypost._server.cluster.inspection import inspect_snapshot

    if file.exists() and not file.is_file():
        raise click.UsageError(f"{file} is not a file: name one, and copy it from there")
    consistency: Consistency = "default" if stale else "linearizable"
    by_http = http_address if _is_by_http() else None
    chunks = _by_http(by_http, consistency) if by_http else read_backup(server, consistency)
    part = file.with_name(f".{file.name}.part")
    try:
        part.unlink(missing_ok=True)
        part.touch(mode=0o600)
        asyncio.run(_write(part, chunks))
        found, contents = inspect_snapshot(part)
        if found.damage or contents is None:
            raise CorruptData(f"the snapshot arrived damaged: {found.damage}: try again")
        part.rename(file)
        _sync_directory(file.absolute().parent)
    except WaypostError as error:
        return report_failure(error, f"save a snapshot to {file}", by_http or server)
    except OSError as error:
        error.filename = str(file)
        raise
    finally:
        with contextlib.suppress(OSError):
            part.unlink(missing_ok=True)
    if output.is_for_people():
        echo(f"{file}: {output.size_text(found.bytes)}, {_contents_text(contents)}")
    else:
        output.print_json({"file": str(file), "bytes": found.bytes, "contents": contents})
    return exits.OK


def _is_by_http() -> bool:
    """Whether an HTTP address is what says which registry is meant."""
    source = click.get_current_context().get_parameter_source
    given = click.core.ParameterSource.COMMANDLINE
    if source("http_address") is given:
        if source("server") is given:
            raise click.UsageError("--server and --http both name a registry: leave one out")
        return True
    return not any(map(is_given, ("server", "data_dir", "secret_file")))


async def _write(path: Path, chunks: AsyncIterator[bytes]) -> None:
    """Fill a file and make it durable; a terminal shows how much has arrived."""
    is_shown = not output.is_json_chosen() and sys.stderr.isatty()
    written, began = 0, time.monotonic()
    shown_at = began
    with path.open("wb") as file:
        async for chunk in chunks:
            written += file.write(chunk)
            now = time.monotonic()
            if is_shown and now - shown_at >= _PROGRESS_EVERY_S:
                shown_at = now
                rate = output.size_text(int(written / (now - began)))
                click.echo(f"\r{output.size_text(written)}, {rate}/s \x1b[K", nl=False, err=True)
        file.flush()
        os.fsync(file.fileno())
    if is_shown:
        click.echo("\r\x1b[K", nl=False, err=True)


async def _by_http(address: str, consistency: "Consistency") -> AsyncIterator[bytes]:
    """The file of a snapshot, piece by piece, from a node's HTTP port."""
    import urllib.error
    import urllib.request

    url = f"http://{address.removeprefix('http://').rstrip('/')}/api/v1/snapshot"
    try:
        with urllib.request.urlopen(  # noqa: ASYNC210  (nothing else runs here)
            f"{url}?consistency={consistency}", timeout=_HTTP_TIMEOUT_S
        ) as response:
            while chunk := response.read(_READ_BYTES):
                yield chunk
    except urllib.error.HTTPError as error:
        raise Unavailable(_problem(error.read()) or str(error)) from None
    except urllib.error.URLError as error:
        raise Unavailable(
            f"{error.reason}: name a node with --server, or its HTTP address with --http"
        ) from None


def _problem(body: bytes) -> str:
    """The words of a problem document (RFC 9457)."""
    try:
        return str(msgspec.json.decode(body, type=dict[str, object]).get("detail", ""))
    except msgspec.MsgspecError:
        return ""


def _sync_directory(path: Path) -> None:
    directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


@snapshot.command()
@click.argument("path", type=click.Path(exists=True, path_type=Path))
@json_option
def inspect(path: Path) -> int:
    """Show what a snapshot FILE or a data DIRECTORY holds, and what of it is damaged.

    Nothing is changed.  Exits with 65 if something is damaged.
    """
    from waypost._server.cluster.inspection import inspect_directory, inspect_snapshot

    if path.is_dir():
        directory = inspect_directory(path).directory
        if output.is_for_people():
            _print_directory(directory)
        else:
            output.print_json(directory)
        damaged = bool(directory.unreadable or directory.is_suspect or directory.contents is None)
        damaged = damaged or any(each.damage for each in directory.snapshots)
        return exits.DAMAGED if damaged else exits.OK
    found, contents = inspect_snapshot(path)
    if output.is_for_people():
        output.print_table(("", str(path)), _snapshot_rows(found, contents))
    else:
        output.print_json({"snapshot": found, "contents": contents})
    return exits.DAMAGED if found.damage else exits.OK


@snapshot.command()
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False, path_type=Path),
    required=True,
    metavar="DIR",
    help="Where to make it; must not exist, or be empty.",
)
@click.option("--name", default="local", show_default=True, metavar="NODE", help="Of the node.")
@click.option(
    "--secret-file",
    type=click.Path(exists=True, dir_okay=False),
    metavar="FILE",
    help="The secret of the cluster that it comes from, so that this one proves itself by it, too.",
)
@click.option("--revoke-all", is_flag=True, help="End all tokens; 'waypost rotate' makes new ones.")
@json_option
def restore(
    file: Path, data_dir: Path, name: str, secret_file: str | None, revoke_all: bool
) -> int:
    """Make a new data directory from a snapshot FILE: a cluster of one, to be served and grown.

    It is a new cluster with a lineage of its own, going on from the snapshot's revision.
    """
    from waypost._server.cluster.restore import restore as restore_into
    from waypost._server.pki.cluster_secret import read_cluster_secret

    secret = read_cluster_secret(secret_file).text if secret_file else ""
    restored = restore_into(file, data_dir, name=name, secret=secret, revoke_all=revoke_all)
    if not output.is_for_people():
        output.print_json(restored)
        return exits.OK
    named = "" if name == "local" else f" --name {name}"
    echo(
        f"{data_dir}: {_contents_text(restored.contents)}",
        f"a new cluster {restored.cluster}, from a snapshot of {restored.from_cluster}",
        f"start it:  waypost serve --data-dir {data_dir}{named}",
    )
    if restored.identities:
        echo(f"tokens work again, even if revoked since: {', '.join(restored.identities)}")
    return exits.OK


def _print_directory(found: "DirectoryContents") -> None:
    rows = [
        ("cluster", found.cluster),
        ("node", f"{found.node:08x}"),
        *_epoch_rows("epoch", found.epoch),
        *_epoch_rows("on its way to epoch", found.left),
        ("log", f"{found.first} to {found.last}, committed to {found.commit} at least"),
        ("last entry's ballot", found.last_ballot),
        ("log files", f"{found.segments}, {output.size_text(found.log_bytes)}"),
        *(
            (each.file, each.damage or f"at {each.index}, {output.size_text(each.bytes)}")
            for each in found.snapshots
        ),
        *_contents_rows("holds", found.contents),
    ]
    if found.whole is not None:
        rows += _contents_rows("with what may be uncommitted", found.whole)
    if found.unreadable:
        rows.append(("unreadable entries", ", ".join(_ranges(found.unreadable))))
    if found.is_suspect:
        rows.append(("in doubt", "acknowledged writes or promises may be missing"))
    notes = list(found.damage)
    if found.in_use_by:
        notes.append(
            f"process {found.in_use_by} runs on it: what it is writing now may be seen half"
        )
    output.print_table(("", found.path), rows, *notes)


def _snapshot_rows(found: "SnapshotFile", contents: "Contents | None") -> list[tuple[str, str]]:
    size = ("size", output.size_text(found.bytes))
    if found.damage:
        return [size, ("damage", found.damage)]
    return [
        size,
        ("cluster", found.cluster),
        ("index", str(found.index)),
        *_epoch_rows("epoch", found.epoch),
        ("sha256", found.sha256),
        *_contents_rows("holds", contents),
    ]


def _epoch_rows(title: str, epoch: "EpochReport | None") -> list[tuple[str, str]]:
    if epoch is None:
        return []
    members = " ".join(f"{name}={at}" if at else name for name, at in epoch.members.items())
    return [
        (title, f"{epoch.number} ({epoch.engine}, lineage {epoch.lineage})"),
        ("members", members),
    ]


def _contents_rows(title: str, contents: "Contents | None") -> list[tuple[str, str]]:
    if contents is None:
        return [(title, "cannot be read")]
    return [(title, _contents_text(contents)), ("digest", contents.digest)]


def _contents_text(contents: "Contents") -> str:
    more = "".join(
        f", {count} {what}"
        for what, count in (
            ("checks", contents.checks),
            ("nodes", contents.nodes),
            ("keys", contents.keys),
        )
        if count
    )
    return (
        f"{contents.services} services, {contents.instances} instances, {contents.sessions} "
        f"sessions{more} as of revision {contents.revision}"
    )


def _ranges(numbers: list[int]) -> Iterator[str]:
    """Numbers in ascending order, each run of them as one."""
    first = 0
    for at, number in enumerate(numbers, 1):
        if at == len(numbers) or numbers[at] != number + 1:
            yield (
                f"{numbers[first]}" if numbers[first] == number else f"{numbers[first]} to {number}"
            )
            first = at
