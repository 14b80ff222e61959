"""Installs and starts a node as a systemd service, for ``waypost serve --install``.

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
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NamedTuple

from waypost._apps.deploy import needrestart, node_unit, reserved_ports
from waypost._apps.deploy import systemd_host as host
from waypost._apps.deploy.node_unit import CONFIG_FILE, JOIN_FILE, UNIT, UNIT_FILE
from waypost._base.net.operator_socket import USUAL_DATA_DIR, operator_connection_string
from waypost._base.protocol.access.connection_string import parse_connection_string
from waypost._base.protocol.native.admin_wire import ClusterRequest, ClusterState
from waypost._client.admin import request_cluster
from waypost._client.lifecycle.sockets import listeners_of
from waypost.errors import Rejected, WaypostError

# How long a node may take to start and join. It covers three attempts to redeem an invite.
READY_S: Final = 60.0

# How long to wait for a node of a new `--cluster`, whose other members may start much later.
_FORMING_S: Final = 10.0

# The time between two looks at a starting node. It is well below the unit's `RestartSec`.
_POLL_S: Final = 0.2


class InstalledNode(NamedTuple):
    state: ClusterState | None  # None if the node waits for the rest of a new cluster.
    is_started: bool  # Whether the installation has started or restarted the node.


class NodeInstaller:
    """Installs or updates the node of this machine."""

    def __init__(
        self, member_id: Callable[[], int | None], *, is_learner: bool, has_initial_members: bool
    ) -> None:
        """Store the facts about the node.

        Args:
            member_id: Reads the node's id from its data directory, whose format only the server
                knows. It returns None until the node has founded or joined a cluster.
            is_learner: Whether the node has ``--learner``.
            has_initial_members: Whether the node has ``--cluster``.
        """
        self._member_id = member_id
        self._is_learner = is_learner
        self._has_initial_members = has_initial_members

    def install(
        self, old_files: dict[Path, str], settings: dict[str, Any], secret: str, join: str
    ) -> InstalledNode:
        """Write the node's files, start it if necessary, and wait until it is ready.

        Args:
            old_files: The result of ``node_unit.read_files``, which a failed start restores.
            settings: The validated contents of the new configuration file.
            secret: The cluster secret from ``--secret-file``, or "".
            join: The connection string of ``--join``, or "".
        """
        old_state = _cluster_state()
        was_running = node_unit.unit_property("MainPID") != "0"  # 0 stands for no process.
        if old_state is not None and not was_running:
            raise Rejected(f"A node outside systemd uses {USUAL_DATA_DIR}. Stop it, and try again.")
        pending_join = self._pending_join(join, old_state)

        host.ensure_user(host.NODE_USER, "Waypost node", USUAL_DATA_DIR.parent)
        old_config_text = old_files.get(CONFIG_FILE, "")
        saved_settings = node_unit.write_config_and_secret(old_config_text, settings, secret)
        digest = node_unit.installation_digest(saved_settings)
        host.write_file(UNIT_FILE, node_unit.unit_text(digest))
        needrestart.exclude_units()

        # Start or restart the node only to join, or if its build or configuration is out of date.
        must_start = bool(pending_join) or not node_unit.runs_with(digest)
        try:
            if must_start:
                self._restart(pending_join)
            state = self._wait_until_ready(is_joining=bool(pending_join))
        except Rejected as error:
            result = self._handle_failed_start(old_files, was_running=was_running)
            raise Rejected(f"{error.message} {result}") from None
        finally:
            JOIN_FILE.unlink(missing_ok=True)

        listeners = listeners_of([int(node_unit.unit_property("MainPID"))])
        reserved_ports.keep("node", {listener.port for listener in listeners})
        host.run("systemctl", "enable", UNIT)
        os.sync()  # systemctl does not sync the link that starts the unit at boot.
        return InstalledNode(state, is_started=must_start)

    def _pending_join(self, join: str, state: ClusterState | None) -> str:
        """Return ``join``, or "" if it has an invite and the node has already joined.

        The latter happens when the command is repeated. ``state`` is that of the running node.
        """
        has_invite = bool(join and parse_connection_string(join).token)
        if has_invite and state and self._has_joined(state, must_vote=not self._is_learner):
            return ""
        return join

    def _restart(self, join: str) -> None:
        """Restart the node without waiting for it. ``join`` is empty unless the node must join."""
        host.run("systemctl", "stop", UNIT, check=False)
        JOIN_FILE.unlink(missing_ok=True)

        if join:
            host.write_file(JOIN_FILE, f'WAYPOST_SERVE_JOIN="{join}"\n', 0o600)
            if not self._has_data():
                # The unit may still be enabled for an earlier node whose data was erased. A reboot
                # before the join would then create a second registry.
                host.run("systemctl", "disable", UNIT)
        node_unit.hand_over_restored_data()

        host.run("systemctl", "daemon-reload")
        host.run("systemctl", "reset-failed", UNIT, check=False)
        host.run("systemctl", "start", "--no-block", UNIT)

    def _wait_until_ready(self, *, is_joining: bool) -> ClusterState | None:
        """Return the state of the ready node, or None if it waits for the rest of a new cluster.

        A joining node is ready only once it is a voting member, unless it is a learner.

        Raises:
            Rejected: The node has exited, or is not ready in time.
        """
        # A node with --cluster but without data is forming a new cluster.
        is_forming = self._has_initial_members and not self._has_data()
        must_vote = is_joining and not self._is_learner

        deadline = time.monotonic() + (_FORMING_S if is_forming else READY_S)
        while True:
            # The unit is in "start" until the node reports that it is ready, and then in "running".
            # It is in "failed" or "auto-restart" after the node has exited with an error.
            step = node_unit.unit_property("SubState")
            if step in ("failed", "auto-restart"):
                raise _error_with_log("The node has failed to start.")

            state = _cluster_state() if step == "running" else None
            if state is not None and self._has_joined(state, must_vote=must_vote):
                return state

            if time.monotonic() > deadline:
                if is_forming and step == "start":
                    return None
                raise _error_with_log(f"The node was not ready within {READY_S:g} s.")
            time.sleep(_POLL_S)

    def _handle_failed_start(self, old_files: dict[Path, str], *, was_running: bool) -> str:
        """Return to the old configuration unless the node is only slow, and describe the result."""
        # A node that was running before should run again, but only if it has its data. Without the
        # data, it would start as a new registry.
        must_keep_running = was_running and self._has_data()
        if must_keep_running and node_unit.unit_property("SubState") == "start":
            # The node has not failed, and may yet become ready. Another restart would delay that.
            return "It is still starting, so watch 'journalctl -fu waypost'."

        host.run("systemctl", "stop", UNIT)
        node_unit.restore_files(old_files)

        if not must_keep_running:
            return "The node is stopped, and the options were not saved."
        self._restart(join="")
        return "The node is restarting with its earlier options. Check 'waypost status'."

    def _has_data(self) -> bool:
        """Return True if the data directory holds a node, which has founded or joined a cluster."""
        return self._member_id() is not None

    def _has_joined(self, state: ClusterState, *, must_vote: bool) -> bool:
        """Return True if the node is a voting member. If it need not vote, responding is enough."""
        # Compare the ids, because a replacement has the name of a lost member.
        voters = [member.nid for member in state.members if member.votes]
        return self._member_id() in voters or not must_vote


def _error_with_log(problem: str) -> Rejected:
    """Return an error that states a problem, followed by the last lines of the node's log."""
    log = " ".join(line.removeprefix("waypost: ") for line in host.journal_lines(UNIT, 3))
    return Rejected(f"{problem} Its log ends with: {log or 'nothing.'}")


def _cluster_state() -> ClusterState | None:
    """Return the members as the leader or else this node sees them, or None without a node."""
    with contextlib.suppress(OSError, WaypostError):
        server = operator_connection_string(USUAL_DATA_DIR)
        return asyncio.run(request_cluster(server, ClusterRequest("status")))
    return None
