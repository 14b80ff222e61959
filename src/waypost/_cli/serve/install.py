"""The checks and the output of ``waypost serve --install``.

This module validates the options as the node will, and ``_apps/deploy/node_install.py`` then
installs and starts the node.
"""

import asyncio
import contextlib
import os
import socket
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

import click

from waypost._apps.deploy import node_unit
from waypost._apps.deploy import systemd_host as host
from waypost._apps.deploy.node_install import NodeInstaller
from waypost._apps.deploy.node_unit import CONFIG_FILE
from waypost._base.net.host_port import split_host_port
from waypost._base.net.ip import is_loopback
from waypost._base.net.operator_socket import USUAL_DATA_DIR, operator_connection_string
from waypost._base.protocol.access.connection_string import connection_text
from waypost._base.protocol.access.identities import sha256_of
from waypost._base.protocol.member_names import is_member_name, validate_member_name
from waypost._base.protocol.native.admin_wire import AccessRequest, ClusterState
from waypost._base.protocol.versions import V4
from waypost._cli import exits
from waypost._cli.output import echo
from waypost._cli.secret_output import make_private
from waypost._cli.serve.access import must_be_secured, read_join
from waypost._client.admin import read_status, request_access
from waypost._server.cluster.data_directory import member_identity
from waypost._server.pki.cluster_secret import generate_invite, read_cluster_secret
from waypost.errors import Rejected, WaypostError
lazy from waypost._server.features.notifier.destination import Destination

# The options that cannot be installed, each with the rest of its error message.
_REFUSED: Final = {
    "config": "reads only /etc/waypost/waypost.toml. Edit that file, or pass the options.",
    "in-memory": "always stores its data on disk. Remove --in-memory.",
    "insecure": "always requires tokens. Remove --insecure.",
    "etcd": "needs a data directory. Install it without --etcd, and run 'waypost cluster switch'.",
    "accept-data-loss": "must not discard data at every start. Stop it, and run 'sudo -u waypost "
    "waypost serve --config /etc/waypost/waypost.toml --accept-data-loss' once.",
}

_NOTIFY: Final = "notify-url-file"
_NOTIFY_TOO_EARLY: Final = (
    f"--{_NOTIFY} needs cluster version {V4}, because Waypost 1.2.0 would not start with it after "
    "a rollback. Upgrade all nodes, run 'waypost cluster upgrade', and then add the option."
)


def install(command: click.Command, arguments: dict[str, Any]) -> int:
    """Install or update the node of this machine, and wait until it is ready.

    Args:
        command: The command ``serve``, which validates the configuration.
        arguments: The unparsed command-line values, by their keys in the configuration file.
    """
    join = arguments.pop("join", "")
    host.require_systemd()
    node_unit.require_usable_python()

    old_files = node_unit.read_files()
    settings = merged_settings(old_files.get(CONFIG_FILE, ""), arguments)  # For the file.
    options = _validated(command, settings, join)  # These are the parsed settings, with defaults.
    # The secret is read only once, because its file may be a pipe.
    secret = read_cluster_secret(options["secret_file"]).text if options["secret_file"] else ""

    if _NOTIFY in settings and _may_roll_back():
        raise Rejected(_NOTIFY_TOO_EARLY)

    installer = NodeInstaller(
        _member_id, is_learner=options["learner"], has_initial_members=bool(options["members"])
    )
    result = installer.install(old_files, settings, secret, _normalized_join(join))

    # A node that was stopped, or has just joined, reveals its cluster's version only now.
    if _NOTIFY in settings and result.state is not None and _may_roll_back():
        del settings[_NOTIFY]
        installer.install(node_unit.read_files(), settings, secret, join="")
        raise Rejected(f"{_NOTIFY_TOO_EARLY} The node now runs without that option.")

    _report(options["name"], result.state, is_started=result.is_started)
    if arguments.get(_NOTIFY):
        _report_notifications(Path(arguments[_NOTIFY]))
    return exits.OK


def _report_notifications(source: Path) -> None:
    """Raise ``Rejected`` if the node cannot use the given file, which no chat would report."""
    # A source that could be copied may be a pipe, which has nothing left to read.
    is_copied = source.exists() and not source.is_dir()
    destination = Destination(node_unit.NOTIFY_FILE if is_copied else source)
    asyncio.run(destination.reload())
    if destination.fault:
        raise Rejected(f"{destination.fault} Then repeat this command. The node runs meanwhile.")
    echo("It sends its problems to the given URL. To test that, run 'waypost doctor --notify'.")


def _may_roll_back() -> bool:
    """Return True if a node runs here, and its cluster may still return to Waypost 1.2.0."""
    with contextlib.suppress(OSError, WaypostError):
        status, _ = asyncio.run(read_status(operator_connection_string(USUAL_DATA_DIR)))
        is_formed = status.revision > 0  # A new cluster gets its version with its first write.
        return is_formed and status.cluster_version < V4
    return False


def _member_id() -> int | None:
    identity = member_identity(str(USUAL_DATA_DIR))
    return None if identity is None else identity.nid


def _normalized_join(join: str) -> str:
    """Return ``--join`` with only its addresses and its invite, even if it names a file."""
    if not join:
        return ""

    seeds, invite = read_join(join)
    token = invite.token if invite else ""
    fingerprint = invite.fingerprint if invite else ""
    return connection_text(token, seeds, fingerprint)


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

    if not settings.get(_NOTIFY):  # An empty value removes the option.
        settings.pop(_NOTIFY, None)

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
