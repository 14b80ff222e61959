"""``waypost serve --install``, which runs a node as a systemd service.

``node_unit`` has the unit and the files. These invariants make it safe to interrupt or repeat the
command:

- The command never deletes data.
- The unit is enabled only after the node has its cluster, or with ``--cluster``. A reboot therefore
  cannot turn a failed join into a second registry.
- ``--join`` is never stored on disk. It reaches the node through a file in memory.
- The running process, and no file, shows whether the node needs a restart.
"""

import asyncio
import contextlib
import os
import socket
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Final

import click

from waypost._apps.deploy import needrestart, node_unit, reserved_ports
from waypost._apps.deploy import systemd_host as host
from waypost._apps.deploy.node_unit import CONFIG_FILE, JOIN_FILE, SECRET_FILE, UNIT, UNIT_FILE
from waypost._base.net.host_port import split_host_port
from waypost._base.net.ip import is_loopback
from waypost._base.net.operator_socket import USUAL_DATA_DIR, operator_connection_string
from waypost._base.protocol.access.connection_string import connection_text
from waypost._base.protocol.access.identities import sha256_of
from waypost._base.protocol.member_names import is_member_name, validate_member_name
from waypost._base.protocol.native.admin_wire import AccessRequest, ClusterRequest, ClusterState
from waypost._base.user_files import read_user_file
from waypost._cli import exits
from waypost._cli.output import echo
from waypost._cli.secret_output import make_private
from waypost._cli.serve.access import must_be_secured, read_join
from waypost._client.admin import request_access, request_cluster
from waypost._client.lifecycle.sockets import listeners_of
from waypost._server.cluster.data_directory import member_identity
from waypost._server.pki.cluster_secret import generate_invite, read_cluster_secret
from waypost.errors import Rejected, WaypostError

# How long a node may take to start and join. It covers three attempts to redeem an invite.
READY_S: Final = 60.0

# How long to wait for a node of a new `--cluster`, whose other members may start much later.
_FORMING_S: Final = 10.0

# The time between two looks at a starting node. It is well below the unit's `RestartSec`.
_POLL_S: Final = 0.2

# The options that cannot be installed, each with the rest of its error message.
_REFUSED: Final = {
    "config": "reads only /etc/waypost/waypost.toml. Edit that file, or pass the options.",
    "in-memory": "always stores its data on disk. Remove --in-memory.",
    "insecure": "always requires tokens. Remove --insecure.",
    "etcd": "needs a data directory. Install it without --etcd, and run 'waypost cluster switch'.",
    "accept-data-loss": "must not discard data at every start. Stop it, and run 'sudo -u waypost "
    "waypost serve --config /etc/waypost/waypost.toml --accept-data-loss' once.",
}


def install(command: click.Command, arguments: dict[str, Any]) -> int:
    """Install or update the node of this machine, and wait until it is ready.

    Args:
        command: The command ``serve``, which validates the configuration.
        arguments: The unparsed command-line values, by their keys in the configuration file.
    """
    join = arguments.pop("join", "")
    host.require_systemd()
    node_unit.require_usable_python()

    # Keep the current contents of the files, so that a failed start can restore them.
    old_files = {file: read_user_file(file) for file in (CONFIG_FILE, SECRET_FILE) if file.exists()}
    old_config_text = old_files.get(CONFIG_FILE, "")
    settings = merged_settings(old_config_text, arguments)  # These are saved in the file.
    options = _validated(command, settings, join)  # These are the parsed settings, with defaults.
    # The secret is read only once, because its file may be a pipe.
    secret = read_cluster_secret(options["secret_file"]).text if options["secret_file"] else ""

    old_state = _cluster_state()
    was_running = node_unit.unit_property("MainPID") != "0"  # 0 stands for no process.
    if old_state is not None and not was_running:
        raise Rejected(f"A node outside systemd uses {USUAL_DATA_DIR}. Stop it, and try again.")
    pending_join = _pending_join(join, old_state, is_learner=options["learner"])

    host.ensure_user(host.NODE_USER, "Waypost node", USUAL_DATA_DIR.parent)
    saved_settings = node_unit.write_config_and_secret(old_config_text, settings, secret)
    digest = node_unit.installation_digest(saved_settings)
    host.write_file(UNIT_FILE, node_unit.unit_text(digest))
    needrestart.exclude_units()

    # Start or restart the node only to join, or if its build or configuration is out of date.
    must_start = bool(pending_join) or not node_unit.runs_with(digest)
    try:
        if must_start:
            _restart(pending_join)
        state = _wait_until_ready(options, is_joining=bool(pending_join))
    except Rejected as error:
        result = _handle_failed_start(old_files, was_running=was_running)
        raise Rejected(f"{error.message} {result}") from None
    finally:
        JOIN_FILE.unlink(missing_ok=True)

    listeners = listeners_of([int(node_unit.unit_property("MainPID"))])
    reserved_ports.keep("node", {listener.port for listener in listeners})
    host.run("systemctl", "enable", UNIT)
    os.sync()  # systemctl does not sync the link that starts the unit at boot.
    _report(options["name"], state, is_started=must_start)
    return exits.OK


# Checks


def _has_data() -> bool:
    """Return True if the data directory holds a node, which has founded or joined a cluster."""
    return member_identity(str(USUAL_DATA_DIR)) is not None


def _pending_join(join: str, state: ClusterState | None, *, is_learner: bool) -> str:
    """Return the value of ``--join``, or "" if it has an invite and the node has already joined.

    The latter happens when the command is repeated. ``state`` is that of the running node, if any.
    """
    _, invite = read_join(join)
    if invite and state and _has_joined(state, must_vote=not is_learner):
        return ""
    return join


def merged_settings(old_config_text: str, arguments: dict[str, Any]) -> dict[str, Any]:
    """Return the settings of an earlier configuration file, updated with the given options."""
    settings = node_unit.parse_config(old_config_text) | arguments
    for key, problem in _REFUSED.items():
        if settings.get(key):
            raise click.UsageError(f"An installed node {problem}")

    if Path(settings.setdefault("data-dir", str(USUAL_DATA_DIR))) != USUAL_DATA_DIR:
        raise click.UsageError(
            f"An installed node stores its data in {USUAL_DATA_DIR}. Remove --data-dir. To use "
            f"another disk, mount it at {USUAL_DATA_DIR.parent}."
        )

    if "name" not in settings:
        identity = member_identity(str(USUAL_DATA_DIR))
        name = identity.node if identity else socket.gethostname().partition(".")[0].lower()
        if not is_member_name(name):
            raise click.UsageError(f"The host name {name!r} cannot name a node. Pass --name.")
        settings["name"] = name

    settings.setdefault("backup-dir", str(USUAL_DATA_DIR.with_name("backups")))
    return settings | {"secured": True}


def _validated(command: click.Command, settings: dict[str, Any], join: str) -> dict[str, Any]:
    """Parse the settings as the node will, and return its options."""
    if variables := sorted(name for name in os.environ if name.startswith("WAYPOST_SERVE_")):
        raise click.UsageError(f"--install does not save ${variables[0]}. Pass it as an option.")

    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, CONFIG_FILE.name)
        file.write_text(node_unit.config_text(settings), "utf-8")
        arguments = ["--config", str(file)]
        if join:
            arguments.append(f"--join={join}")
        options = command.make_context("waypost serve", arguments).params

    validate_member_name(options["name"])
    _, invite = read_join(join)
    must_be_secured(options, options["host"], is_invited=invite is not None)

    identity = member_identity(str(USUAL_DATA_DIR))
    if invite and identity and identity.fingerprint not in ("", invite.fingerprint):
        raise Rejected(
            f"The registry in {USUAL_DATA_DIR} has another secret than the invite. To keep it, "
            "remove --join. To discard it, run 'systemctl stop waypost' and move that directory."
        )
    return options


# The service


def _restart(join: str) -> None:
    """Restart the node without waiting for it. ``join`` is the value of ``--join``, or empty."""
    host.run("systemctl", "stop", UNIT, check=False)
    JOIN_FILE.unlink(missing_ok=True)

    if join:
        _write_join_file(join)
        if not _has_data():
            # The unit may still be enabled for an earlier node whose data was erased. A reboot
            # before the join would then create a second registry.
            host.run("systemctl", "disable", UNIT)
    node_unit.hand_over_restored_data()

    host.run("systemctl", "daemon-reload")
    host.run("systemctl", "reset-failed", UNIT, check=False)
    host.run("systemctl", "start", "--no-block", UNIT)


def _write_join_file(join: str) -> None:
    """Pass the value of ``--join`` to the node, through the unit's environment file."""
    seeds, invite = read_join(join)
    token = invite.token if invite else ""
    fingerprint = invite.fingerprint if invite else ""
    value = connection_text(token, seeds, fingerprint)
    host.write_file(JOIN_FILE, f'WAYPOST_SERVE_JOIN="{value}"\n', 0o600)


def _wait_until_ready(options: dict[str, Any], *, is_joining: bool) -> ClusterState | None:
    """Return the state of the ready node, or None if it waits for the rest of a new cluster.

    A joining node is ready only once it is a voting member, unless it is a learner.

    Raises:
        Rejected: The node has exited, or is not ready in time.
    """
    # A node with --cluster but without data is forming a new cluster.
    is_forming = bool(options["members"]) and not _has_data()
    must_vote = is_joining and not options["learner"]

    deadline = time.monotonic() + (_FORMING_S if is_forming else READY_S)
    while True:
        # The unit is in "start" until the node reports that it is ready, and then in "running". It
        # is in "failed" or "auto-restart" after the node has exited with an error.
        step = node_unit.unit_property("SubState")
        if step in ("failed", "auto-restart"):
            raise _error_with_log("The node has failed to start.")

        state = _cluster_state() if step == "running" else None
        if state is not None and _has_joined(state, must_vote=must_vote):
            return state

        if time.monotonic() > deadline:
            if is_forming and step == "start":
                return None
            raise _error_with_log(f"The node was not ready within {READY_S:g} s.")
        time.sleep(_POLL_S)


def _error_with_log(problem: str) -> Rejected:
    """Return an error that states a problem, followed by the last lines of the node's log."""
    log = " ".join(line.removeprefix("waypost: ") for line in host.journal_lines(UNIT, 3))
    return Rejected(f"{problem} Its log ends with: {log or 'nothing.'}")


def _handle_failed_start(old_files: dict[Path, str], *, was_running: bool) -> str:
    """Return to the old configuration unless the node is merely slow, and describe the result."""
    # A node that was running before should run again, but only if it has its data. Without the
    # data, it would start as a new registry.
    must_keep_running = was_running and _has_data()
    if must_keep_running and node_unit.unit_property("SubState") == "start":
        # The node has not failed, and may yet become ready. Another restart would only delay that.
        return "It is still starting, so watch 'journalctl -fu waypost'."

    host.run("systemctl", "stop", UNIT)
    node_unit.restore_files(old_files)

    if not must_keep_running:
        return "The node is stopped, and the options were not saved."
    _restart(join="")
    return "The node is restarting with its earlier options. Check 'waypost status'."


def _cluster_state() -> ClusterState | None:
    """Return the members as the leader or else this node sees them, or None without a node."""
    with contextlib.suppress(OSError, WaypostError):
        server = operator_connection_string(USUAL_DATA_DIR)
        return asyncio.run(request_cluster(server, ClusterRequest("status")))
    return None


def _has_joined(state: ClusterState, *, must_vote: bool) -> bool:
    """Return True if this node is a voting member. If it need not vote, responding is enough."""
    # Compare the ids, because a replacement has the name of a lost member.
    identity = member_identity(str(USUAL_DATA_DIR))
    voters = [member.nid for member in state.members if member.votes]
    is_voter = identity is not None and identity.nid in voters
    return is_voter or not must_vote


def _report(name: str, state: ClusterState | None, *, is_started: bool) -> None:
    """Print the result of the installation.

    ``state`` is None if the node waits for the rest of a new cluster. ``is_started`` says whether
    this command has started or restarted the node.
    """
    if state is None:
        echo("The node is installed, and waits for the other members. Install them too.")
        return

    echo(f"Node {name} is {'ready' if is_started else 'unchanged'}, and starts at boot.")
    echo(f"Its options are in {CONFIG_FILE}, and 'journalctl -u waypost' shows its log.")
    if state.unready_reason and len(state.members) > 1 and not state.leader:
        echo(state.unready_reason)

    # Invites are secret, so a script that repeats the command must not fill its log with them.
    if len(state.members) == 1 and (is_started or sys.stdout.isatty()):
        with contextlib.suppress(OSError, WaypostError):
            if invites := asyncio.run(_invites()):
                echo("", "To tolerate a failure, run these on two other machines within an hour:")
                for invite in invites:
                    echo(f"  waypost serve --install --host NODE_ADDRESS --join '{invite}'")


async def _invites() -> list[str]:
    """Create two invites, or none if other machines cannot reach the node."""
    server = operator_connection_string(USUAL_DATA_DIR)
    invites = [generate_invite(), generate_invite()]
    state = await request_access(server, AccessRequest("list"))
    if all(is_loopback(split_host_port(address)[0]) for address in state.addresses):
        return []

    make_private(sys.stdout)
    for invite in invites:
        await request_access(server, AccessRequest("invite", sha256=sha256_of(invite)))
    return [connection_text(invite, state.addresses, state.fingerprint) for invite in invites]
