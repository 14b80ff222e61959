"""The systemd unit and the configuration files of a node, which ``waypost serve --install`` writes.

The unit passes a digest of the build and the configuration to the node. The running process thus
shows whether it needs a restart, whatever an interrupted command has written.
"""

import contextlib
import hashlib
import json
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from waypost._apps.deploy import systemd_host as host
from waypost._apps.file.toml_parser import parse_toml
from waypost._base.net.operator_socket import USUAL_DATA_DIR
from waypost._base.os.files import create_directory
from waypost._base.user_files import read_user_file
from waypost.errors import Rejected

UNIT: Final = "waypost.service"
UNIT_FILE: Final = Path("/etc/systemd/system") / UNIT
CONFIG_FILE: Final = Path("/etc/waypost/waypost.toml")
SECRET_FILE: Final = CONFIG_FILE.with_name("cluster-secret")
NOTIFY_FILE: Final = CONFIG_FILE.with_name("notify-url")
JOIN_FILE: Final = Path("/run/waypost-join")

_UNIT_TEXT: Final = """\
# 'waypost serve --install' replaces this file. Make changes with 'systemctl edit waypost'.
[Unit]
Description=Waypost service registry
Wants=network-online.target
After=network-online.target

[Service]
Type=notify
User={user}
ExecStart="{python}" -I -m waypost serve --config {config}
Environment=INSTALLED_DIGEST={digest}
# This file exists only while the node joins a cluster.
EnvironmentFile=-{join}
# A new cluster is not ready until all members have started. Later starts need no quorum.
TimeoutStartSec=infinity
Restart=on-failure
RestartSec=2
# Restarting cannot fix an invalid configuration (64) or corrupt data (65).
RestartPreventExitStatus=64 65
StateDirectory=waypost
StateDirectoryMode=0700
LimitNOFILE=65536
NoNewPrivileges=yes
ProtectSystem=full
ProtectHome=yes

[Install]
WantedBy=multi-user.target
"""


def require_usable_python() -> None:
    """Raise ``Rejected`` unless the node's user can run this Python and import Waypost."""
    for path in host.installed_files():
        homes = Path("/home"), Path("/root"), Path("/run/user")  # The unit has ProtectHome.
        hidden = [home for home in homes if home in (*path.parents, *path.resolve().parents)]
        part = hidden[0] if hidden else host.unreachable_part(path)
        if part:
            raise host.private_installation(path, part)


# Files


def read_files() -> dict[Path, str]:
    """Return the configuration file and the secrets, if they exist, for ``restore_files``."""
    files = CONFIG_FILE, SECRET_FILE, NOTIFY_FILE
    return {file: read_user_file(file) for file in files if file.exists()}


def parse_config(text: str) -> dict[str, Any]:
    """Parse a configuration file, and spell its keys with hyphens, like the options."""
    try:
        return {key.replace("_", "-"): value for key, value in parse_toml(text).items()}
    except ValueError as error:
        raise Rejected(f"{CONFIG_FILE}: {error}") from None


def config_text(settings: dict[str, Any]) -> str:
    lines = (f"{key} = {_toml(value)}\n" for key, value in settings.items())
    header = "# The options of 'waypost serve'. After a change, run 'waypost serve --install'.\n"
    return header + "".join(lines)


def _toml(value: Any) -> str:
    if hasattr(value, "items"):
        return "{" + ", ".join(f"{_toml(key)} = {_toml(item)}" for key, item in value.items()) + "}"
    return json.dumps(value, ensure_ascii=False)


def unit_text(digest: str) -> str:
    """Return the unit that runs a node with this Python."""
    python = sys.executable.replace("%", "%%")
    return _UNIT_TEXT.format(
        user=host.NODE_USER, python=python, config=CONFIG_FILE, digest=digest, join=JOIN_FILE
    )


def write_config_and_secret(
    old_config_text: str, settings: dict[str, Any], secret: str
) -> dict[str, Any]:
    """Write the configuration file and the secret, and return the settings as they were saved."""
    if not CONFIG_FILE.parent.exists():
        create_directory(CONFIG_FILE.parent)
        CONFIG_FILE.parent.chmod(0o755)

    # Copy the secret, because the given file may be temporary, or readable only by root.
    if secret:
        host.write_file(SECRET_FILE, f"{secret}\n", 0o640, host.NODE_USER)
        settings = settings | {"secret-file": str(SECRET_FILE)}

    if "notify-url-file" in settings:
        url = None
        with suppress(OSError):  # The node must start, and the command reports this afterwards.
            url = read_user_file(settings["notify-url-file"])
        if url is not None:
            host.write_file(NOTIFY_FILE, url, 0o640, host.NODE_USER)
        settings = settings | {"notify-url-file": str(NOTIFY_FILE)}
    elif parse_config(old_config_text).get("notify-url-file") == str(NOTIFY_FILE):
        NOTIFY_FILE.unlink(missing_ok=True)

    # If no setting has changed, keep the file's text with the user's comments.
    text = old_config_text if settings == parse_config(old_config_text) else config_text(settings)
    host.write_file(CONFIG_FILE, text, 0o640, host.NODE_USER)
    return settings


def installation_digest(settings: dict[str, Any]) -> str:
    """Return a digest of the unit, the settings and Waypost's files."""
    digest = hashlib.sha256(f"{unit_text(digest='')}{sorted(settings.items())}".encode())
    # The version number is not enough, because builds between releases share it.
    package = Path(__file__).parents[2]
    for file in sorted(package.rglob("*")):
        if file.is_file() and file.parent.name != "__pycache__":
            digest.update(file.read_bytes())
    return digest.hexdigest()


def restore_files(old_files: dict[Path, str]) -> None:
    """Restore the configuration file and the secrets, and write the unit that matches them."""
    for file in CONFIG_FILE, SECRET_FILE, NOTIFY_FILE:
        if file in old_files:
            host.write_file(file, old_files[file], 0o640, host.NODE_USER)
        else:
            file.unlink(missing_ok=True)

    old_settings = parse_config(old_files.get(CONFIG_FILE, ""))
    host.write_file(UNIT_FILE, unit_text(installation_digest(old_settings)))


# The service


def unit_property(name: str) -> str:
    return host.run("systemctl", "show", "-P", name, UNIT).stdout.strip()


def runs_with(digest: str) -> bool:
    """Return True if the node is running, and was started by a unit with this digest."""
    with contextlib.suppress(OSError):
        environment = Path(f"/proc/{unit_property('MainPID')}/environ").read_bytes()
        return f"INSTALLED_DIGEST={digest}".encode() in environment.split(b"\0")
    return False


def hand_over_restored_data() -> None:
    """Make systemd give the data to the node's user, if root has restored it from a backup.

    The data directory is inside the unit's state directory. At each start, systemd looks at the
    owner of the state directory. If that is not the node's user, systemd changes the owner of the
    whole tree. Giving the state directory to root triggers that.
    """
    is_data_owned_by_root = USUAL_DATA_DIR.exists() and USUAL_DATA_DIR.stat().st_uid == 0
    if is_data_owned_by_root:
        os.chown(USUAL_DATA_DIR.parent, 0, 0)
