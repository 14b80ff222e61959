"""The ``waypost cluster recover`` command, for clusters that have permanently lost quorum."""

import sys
from pathlib import Path

import click

from waypost._cli import exits, output
from waypost._cli.options import json_option
from waypost._cli.output import echo
from waypost._client.settings.extras import require_server
lazy from waypost._server.cluster.disaster_recovery import Recovery, Survivor, force, plan


@click.command(short_help="Recover a cluster that has lost quorum or is stuck.")
@click.argument(
    "directories",
    nargs=-1,
    required=True,
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    metavar="DATA_DIR...",
)
@click.option(
    "--accept-data-loss",
    is_flag=True,
    help="Skip the confirmation prompt. The writes after the last retained entry are lost.",
)
@json_option
def recover(directories: tuple[Path, ...], accept_data_loss: bool) -> int:
    """Recover a cluster that has permanently lost quorum, or cannot apply a log entry.

    Stop all surviving nodes, back up their data directories, and pass the directories as arguments.
    The command shows the state of each node and the possible data loss, and prompts for
    confirmation. It then starts a new epoch that rejects the lost nodes if they return. One
    surviving node is enough, and other nodes can join it later.

    \b
    Exit codes: 0 recovered, 5 not confirmed (nothing was changed).
    """
    require_server()
    recovery = plan(directories)
    is_for_people = output.is_for_people()
    if is_for_people:
        output.print_table(
            ("DIRECTORY", "NODE", "EPOCH", "LAST ENTRY", "COMMITTED", "STATE", "OUTCOME"),
            map(_row, recovery.survivors),
            *_warnings(recovery),
        )

    agreed = accept_data_loss
    if not agreed and is_for_people and sys.stdin.isatty():
        # click.confirm may write its prompt to stderr, where a redirection would hide it.
        print("Recover the cluster and discard these writes? [y/N] ", end="", flush=True)
        agreed = sys.stdin.readline().strip().lower() in ("y", "yes")
    if agreed:
        force(recovery)

    if not is_for_people:
        output.print_json(_as_json(recovery, agreed))
    elif agreed:
        echo(
            f"Recovery is complete. Start {' and '.join(recovery.members)} as before, then add the "
            "other nodes as new members.",
            "Recent changes to splits may be lost, and running rollouts will be paused, so review "
            "them with 'waypost list splits' and 'waypost list rollouts'.",
        )
    else:
        echo("Nothing was changed. Pass --accept-data-loss to recover without a prompt.")
    return exits.OK if agreed else exits.NOT_AS_WANTED


def _row(survivor: Survivor) -> list[str]:
    directory = survivor.findings.directory
    # `whole` is the state with the uncommitted entries applied too, if there are any. `contents` is
    # the state after the committed entries only.
    contents = directory.whole or directory.contents
    if contents is None:
        state = "unreadable"
    else:
        state = f"{output.count_text(contents.instances, 'instance')}, {contents.digest[:12]}"

    return [
        str(survivor.path),
        survivor.name,
        str(directory.epoch.number) if directory.epoch else "-",
        f"{directory.last} (ballot {directory.last_ballot})",
        str(directory.commit),
        state,
        "member" if survivor.is_taken else survivor.why,
    ]


def _warnings(recovery: Recovery) -> list[str]:
    """Return the lines that tell the operator which writes the recovery keeps or loses."""
    last = recovery.last
    committed = recovery.known_committed
    failed_entry_lines = recovery.failure  # Empty unless a log entry cannot be applied.
    lines = [
        *failed_entry_lines,
        (
            f"All entries up to {last} will be retained. Entries up to {committed} are known "
            "to be committed."
        ),
        f"Any writes that the missing nodes acknowledged after entry {last} will be lost.",
        "The audit log may lack the last retained entries.",
    ]

    if last > committed:
        lines.append(
            f"Entries {committed + 1} to {last} will be committed, although they "
            "may never have been acknowledged."
        )

    for survivor in recovery.survivors:
        if survivor.dropped and not failed_entry_lines:
            entries = output.count_text(survivor.dropped, "entry", "entries")
            lines.append(f"{entries} that only {survivor.path} has will be discarded.")

    if not recovery.is_needed:
        lines.append(
            "These nodes are a majority of the members, so they should resume "
            "without data loss when you start them. Only recover if that fails."
        )
    return lines


def _as_json(recovery: Recovery, written: bool) -> dict[str, object]:
    return {
        "written": written,
        "needed": recovery.is_needed,
        "epoch": recovery.epoch.number,
        "lineage": f"{recovery.epoch.lineage:016x}",
        "engine": recovery.epoch.engine,
        "members": recovery.members,
        "last": recovery.last,
        "committed": recovery.known_committed,
        "directories": [
            {
                "path": str(survivor.path),
                "node": survivor.name,
                "member": survivor.is_taken,
                "why": survivor.why,
                "dropped": survivor.dropped,
                "holds": survivor.findings.directory,
            }
            for survivor in recovery.survivors
        ],
        "warnings": _warnings(recovery),
    }
