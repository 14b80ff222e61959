"""The ``waypost snapshot`` commands, which save, inspect and restore backups."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import click

from waypost._base.os.files import sync_file, sync_to_disk
from waypost._base.os.terminal import sentence, warn
from waypost._cli import exits, output
from waypost._cli.client_commands import report_failure
from waypost._cli.options import json_option, server_option
from waypost._cli.output import echo
from waypost._client.admin import read_backup
from waypost.errors import CorruptData, WaypostError
lazy from waypost._apps.deploy.planning.record import restored_records
lazy from waypost._apps.deploy.state import stored_copies
lazy from waypost._base.protocol.native.applications import ApplicationRecord
lazy from waypost._base.protocol.native.wire import Consistency
lazy from waypost._server.cluster.inspection import (
    Contents,
    DirectoryContents,
    EpochReport,
    SnapshotFile,
    inspect_directory,
    inspect_snapshot,
)
lazy from waypost._server.cluster.restore import restore as restore_into
lazy from waypost._server.pki.cluster_secret import read_cluster_secret


@click.group()
def snapshot() -> None:
    """Save and restore backups, or inspect a backup or data directory."""


@snapshot.command()
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@server_option
@click.option(
    "--stale",
    is_flag=True,
    help="Save the node's local data, even if the data may be out of date.",
)
@json_option
def save(file: Path, server: str, stale: bool) -> int:
    """Save a snapshot of the registry to FILE.

    The snapshot is consistent and includes all previously acknowledged writes. The registry keeps
    serving requests during the backup. FILE is created only after the snapshot has been verified,
    and is readable only by you.
    """
    if file.exists() and not file.is_file():
        raise click.UsageError(
            f"{file} is not a regular file. Save the snapshot to a regular file, then copy it."
        )

    consistency: Consistency = "default" if stale else "linearizable"
    chunks = read_backup(server, consistency)
    # Download to a temporary file, which gets its final name only after it has been verified.
    part = file.with_name(f".{file.name}.part")

    try:
        part.unlink(missing_ok=True)
        part.touch(mode=0o600)
        asyncio.run(_write(part, chunks))
        saved, contents = inspect_snapshot(part)
        if saved.damage or contents is None:
            raise CorruptData(
                f"The downloaded snapshot is corrupt. {sentence(saved.damage)} Try again."
            )
        part.replace(file)
        sync_to_disk(file.absolute().parent)
    except WaypostError as error:
        return report_failure(error, f"save a snapshot to {file}", server)
    except OSError as error:
        error.filename = str(file)  # Name the user's file in the message, not the temporary one.
        raise
    finally:
        with contextlib.suppress(OSError):
            part.unlink(missing_ok=True)

    output.print_result(
        {"file": str(file), "bytes": saved.bytes, "contents": contents},
        f"Saved {file} ({output.size_text(saved.bytes)}) with {_contents_text(contents)}.",
    )
    return exits.OK


async def _write(path: Path, chunks: AsyncIterator[bytes]) -> None:
    with path.open("wb") as file:
        async for chunk in chunks:
            file.write(chunk)
        file.flush()
        sync_file(file.fileno())


@snapshot.command()
@click.argument("path", type=click.Path(exists=True, path_type=Path))
@json_option
def inspect(path: Path) -> int:
    """Inspect a snapshot file or a data directory.

    The command summarizes the contents of PATH and reports any corruption. It does not modify any
    files.

    \b
    Exit codes: 0 success, 65 corrupt data.
    """
    if path.is_dir():
        directory = inspect_directory(path).directory
        if output.is_for_people():
            _print_directory(directory)
        else:
            output.print_json(directory)
        return exits.DAMAGED if _is_damaged(directory) else exits.OK

    saved, contents = inspect_snapshot(path)
    if output.is_for_people():
        output.print_table(("", str(path)), _snapshot_rows(saved, contents))
    else:
        output.print_json({"snapshot": saved, "contents": contents})
    return exits.DAMAGED if saved.damage else exits.OK


@snapshot.command()
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False, path_type=Path),
    required=True,
    metavar="DIR",
    help="The data directory to create. If it already exists, it must be empty.",
)
@click.option(
    "--name",
    default="local",
    show_default=True,
    metavar="NODE",
    help="The name of the restored node.",
)
@click.option(
    "--secret-file",
    type=click.Path(exists=True, dir_okay=False),
    metavar="FILE",
    help="The secret of the original cluster. The restored cluster then keeps the same "
    "fingerprint.",
)
@click.option(
    "--revoke-all",
    is_flag=True,
    help="Revoke all tokens in the snapshot, and remove its trust rules. Issue new tokens with "
    "'waypost rotate'.",
)
@json_option
def restore(
    file: Path, data_dir: Path, name: str, secret_file: str | None, revoke_all: bool
) -> int:
    """Create a data directory from the snapshot in FILE.

    The result is a new single-node cluster whose revisions are higher than any before. It has a
    new identity, so nodes of the original cluster cannot connect to it. Start it with 'waypost
    serve', then add more nodes. If this machine took part in deploys after the snapshot, the
    records of those applications are brought up to date.
    """
    secret = read_cluster_secret(secret_file).text if secret_file else ""
    newer_records = partial(restored_records, _copies_of_records())
    restored = restore_into(
        file, data_dir, name=name, secret=secret, revoke_all=revoke_all, newer_records=newer_records
    )

    # The saved fingerprint is empty if the original cluster had no secret.
    had_other_secret = restored.saved_fingerprint not in ("", restored.fingerprint)
    if restored.has_new_secret:
        warn(
            "The restored registry has a new cluster secret, so existing connection strings no "
            "longer work. To keep them, restore again with --secret-file."
        )
    elif secret and had_other_secret:
        warn(
            f"The cluster had a different secret than {secret_file} when the snapshot was saved. "
            "Unless you have rotated the secret since then, restore again with the current one."
        )

    if not output.is_for_people():
        output.print_json(restored)
        return exits.OK

    named = "" if name == "local" else f" --name {name}"
    echo(
        f"Restored {_contents_text(restored.contents)} to {data_dir}.",
        f"Created the new cluster {restored.cluster} from a snapshot of cluster "
        f"{restored.from_cluster}.",
        f"Start it with 'waypost serve --data-dir {data_dir}{named}' and its usual options.",
        "Instances are unconfirmed until their providers return. Splits are as in the snapshot, "
        "and its running rollouts will be paused, so review them with 'waypost list rollouts'.",
    )
    if restored.updated_applications:
        echo(
            "This machine knows later deploys than the snapshot, and has added them for "
            f"{', '.join(restored.updated_applications)}. Deploy their current releases again."
        )
    if restored.fingerprint:
        echo(f"Clients can connect if their connection string ends in #{restored.fingerprint}.")
    if restored.identities:
        echo(
            "The tokens of these identities are valid again, even if they were revoked after "
            f"the snapshot: {', '.join(restored.identities)}."
        )
    return exits.OK


def _copies_of_records() -> list[ApplicationRecord]:
    """Return the records that deploys have left on this machine. A restore works without them."""
    try:
        return stored_copies(Path("/"))
    except (OSError, ValueError) as error:
        warn(
            f"Cannot read what this machine knows of later deploys ({error}). Restore as root, or "
            "deploy each application again before a lost machine returns."
        )
        return []


def _is_damaged(directory: DirectoryContents) -> bool:
    if directory.contents is None or directory.is_suspect:
        return True
    if directory.unreadable or directory.failed_entry:
        return True
    return any(file.damage for file in directory.snapshots)


def _print_directory(found: DirectoryContents) -> None:
    rows = [
        ("cluster", found.cluster),
        ("node", f"{found.node:08x}"),
        *_epoch_rows("epoch", found.epoch),
        # A peer may have announced a newer epoch, which this node has not started yet.
        *_epoch_rows("pending epoch", found.left),
        ("log", f"entries {found.first} to {found.last}, committed at least up to {found.commit}"),
        ("last ballot", found.last_ballot),
        ("log files", f"{found.segments}, {output.size_text(found.log_bytes)}"),
        *(
            (file.file, file.damage or f"index {file.index}, {output.size_text(file.bytes)}")
            for file in found.snapshots
        ),
        *_contents_rows("contents", found.contents),
    ]

    if found.whole is not None:
        rows += _contents_rows("including uncommitted entries", found.whole)
    if found.unreadable:
        span = f"from entry {found.unreadable[0]} to {found.unreadable[-1]}"
        rows.append(("unreadable entries", f"{len(found.unreadable)}, {span}"))
    if found.is_suspect:
        rows.append(("warning", "Acknowledged writes or votes may be missing."))

    notes = list(found.damage)
    if found.in_use_by:
        notes.append(
            f"The directory is in use by process {found.in_use_by}, so writes in progress may "
            "appear incomplete."
        )
    output.print_table(("", found.path), rows, *notes)


def _snapshot_rows(found: SnapshotFile, contents: Contents | None) -> list[tuple[str, str]]:
    size = ("size", output.size_text(found.bytes))
    if found.damage:
        return [size, ("damage", found.damage)]
    return [
        size,
        ("cluster", found.cluster),
        ("index", str(found.index)),
        *_epoch_rows("epoch", found.epoch),
        ("sha256", found.sha256),
        *_contents_rows("contents", contents),
    ]


def _epoch_rows(title: str, epoch: EpochReport | None) -> list[tuple[str, str]]:
    if epoch is None:
        return []
    members = " ".join(
        f"{name}={address}" if address else name for name, address in epoch.members.items()
    )
    return [
        (title, f"{epoch.number} ({epoch.engine}, lineage {epoch.lineage})"),
        ("members", members),
    ]


def _contents_rows(title: str, contents: Contents | None) -> list[tuple[str, str]]:
    if contents is None:
        return [(title, "unreadable")]
    return [(title, _contents_text(contents)), ("digest", contents.digest)]


def _contents_text(contents: Contents) -> str:
    """List the counts of a registry's contents. The rarer kinds are omitted if there are none."""
    usual = {
        "service": contents.services,
        "instance": contents.instances,
        "session": contents.sessions,
    }
    rare = {"check": contents.checks, "node": contents.nodes, "key": contents.keys}
    counts = usual | {noun: count for noun, count in rare.items() if count}
    listed = ", ".join(output.count_text(count, noun) for noun, count in counts.items())
    return f"{listed} as of revision {contents.revision}"
