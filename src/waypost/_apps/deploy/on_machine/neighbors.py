"""Keeps the programs of a machine away from each other's private ports, with one nftables table.

The ports of a program's proxy are private, and so is its own port if mutual TLS is enforced. The
rules block the users of the machine's other deployed programs. The units' marks name the ports, so
the rules exist before a program starts. A proxy could not refuse neighbors by itself, because Linux
forgets the user of a socket that has sent its data and closed.

The unit ``_GUARD`` loads the rules before the programs of a boot start, and again when a reload of
the firewall has removed or changed them. It runs no code of Waypost or of a release.
"""

import re
from collections.abc import Collection, Generator, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from waypost._apps.deploy import reserved_ports, units
from waypost._apps.deploy import systemd_host as host
from waypost._apps.deploy.on_machine.locks import machine_lock
from waypost._apps.deploy.on_machine.unit_files import marked_units
from waypost._apps.deploy.state import STATE_NAME
from waypost._apps.deploy.systemctl import reload_units, systemctl
from waypost._apps.deploy.units import Mark
from waypost._apps.file import program_checks
from waypost._apps.file.private_ports import GUARD_NAME, LOADED_FILE
from waypost._base.os.files import create_directory
from waypost.errors import Rejected

# The ports for replicas, which are below those that Linux usually gives to connections.
_PORTS: Final = range(20_000, 30_000)

_GUARD: Final = f"{GUARD_NAME}.service"
_GUARD_FILE: Final = f"etc/systemd/system/{_GUARD}"
_BOOT_LINK: Final = f"etc/systemd/system/multi-user.target.wants/{_GUARD}"
_RULES_FILE: Final = f"etc/{GUARD_NAME}.nft"
_TABLE: Final = "inet waypost"
_USER: Final = re.compile(r"^User=(.+)$", re.MULTILINE)
_HEADER: Final = "# Written by Waypost, which replaces and deletes this file."
_LIST: Final = f"nft list table {_TABLE}"
# nft prints rules in a form of its own, so the guard compares with what it printed after the load.
_LISTED_FILE: Final = LOADED_FILE.with_name("listed")
_LOAD: Final = (
    f"nft -f /{_RULES_FILE} && {_LIST} >{_LISTED_FILE} && cp /{_RULES_FILE} {LOADED_FILE} "
    f"|| rm -f {LOADED_FILE}"
)
_IS_LOADED: Final = f'test "$$({_LIST} 2>&1)" = "$$(cat {_LISTED_FILE})"'
# Every program's unit starts after network-online.target. A failed load does not fail the guard,
# which keeps trying, and holds up no program.
_GUARD_TEXT: Final = f"""{_HEADER}
[Unit]
Description=Keeps deployed programs away from each other's private ports
DefaultDependencies=no
After=local-fs.target systemd-journald.socket nftables.service
Before=network-online.target
StartLimitIntervalSec=0

[Service]
ExecStartPre=-/bin/sh -c '{_LOAD}'
ExecStart=/bin/sh -c 'while sleep 1; do test -e {LOADED_FILE} && {_IS_LOADED} || \
{{ {_LOAD}; }} 2>/dev/null; done'
Restart=always
RuntimeDirectory={GUARD_NAME}
RuntimeDirectoryPreserve=restart
CapabilityBoundingSet=CAP_NET_ADMIN
NoNewPrivileges=yes
ProtectSystem=strict
ProtectHome=yes

[Install]
WantedBy=multi-user.target
"""


class Claim(NamedTuple):
    """The user and the ports of a unit."""

    user_id: int
    mark: Mark


def protect(root: Path) -> None:
    """Make the rules and the reserved ports match the units of all applications.

    The caller must hold ``machine_lock``.
    """
    claims = list(_claims(root))
    reserved_ports.keep("programs", {port for claim in claims for port in claim.mark.ports}, root)

    rules = rules_text(claims)
    if not rules:
        _remove_guard(root)
        return

    has_new_rules = host.write_file(root / _RULES_FILE, rules)
    has_new_guard = host.write_file(root / _GUARD_FILE, _GUARD_TEXT)
    link = root / _BOOT_LINK
    if not link.is_symlink():
        create_directory(link.parent, 0o777)
        link.symlink_to(f"/{_GUARD_FILE}")
        host.run("sync", str(link.parent))

    if has_new_guard:
        reload_units()
    if has_new_rules or has_new_guard or not _is_loaded(root):
        systemctl("restart", [_GUARD], check=False)  # It returns after the first load.


def fault(root: Path) -> str:
    """Return why the machine's private ports are open, followed by the fix, or "" if none is."""
    if not (root / _RULES_FILE).exists() or _is_loaded(root):
        return ""

    if not has_nftables():
        return "They need the package nftables, and a kernel that supports it."
    return f"See 'systemctl status {GUARD_NAME}'."


def has_nftables() -> bool:
    """Return True if nft and the kernel accept each kind of rule. This loads none."""
    mark = Mark("", "", loopback_ports=(_PORTS[0],), machine_ports=(_PORTS[1],))
    try:
        host.run("nft", "--check", rules_text([Claim(0, mark)]))
    except Rejected:
        return False
    return True


def free_port(root: Path, taken: Collection[int]) -> int:
    """Return a port that no unit and no program has. The caller must hold ``machine_lock``."""
    used = set(taken)
    for mark, _ in _marked_texts(root):
        used.update(mark.ports)

    for port in _PORTS:
        is_unused = port not in used and not program_checks.is_in_use(port)
        if is_unused and reserved_ports.take(port, root):
            return port
    raise Rejected(f"The ports {_PORTS[0]} to {_PORTS[-1]} are all in use. Stop some programs.")


@contextmanager
def one_off_ports(root: Path, unit: str, replica_text: str) -> Generator[list[int]]:
    """Yield private ports for the proxy of a transient unit that has the settings of a replica."""
    replica = units.mark_in(replica_text)
    assert replica is not None
    file = _one_off_folder(root) / unit

    ports = list[int]()
    try:
        with machine_lock(root):
            for _ in replica.proxy_ports:
                ports.append(free_port(root, ports))

            own = tuple(ports)
            mark = Mark(replica.source, replica.program, ports=own, loopback_ports=own)
            [user] = _USER.findall(replica_text)
            file.parent.mkdir(exist_ok=True)
            host.write_file(file, units.claim_text(mark, user))
            protect(root)
        yield ports
    finally:
        with machine_lock(root):
            file.unlink(missing_ok=True)
            protect(root)


def rules_text(claims: Collection[Claim]) -> str:
    """Return the commands that replace Waypost's table at once, or "" if no port is private."""
    loopback = set[int]()
    everywhere = set[int]()
    allowed = set[str]()
    for user_id, mark in claims:
        loopback.update(mark.loopback_ports)
        everywhere.update(mark.machine_ports)
        ports = *mark.loopback_ports, *mark.machine_ports
        allowed.update(f"{port} . {user_id}" for port in ports)
    if not allowed:
        return ""

    # The rules match every packet, so they also end a connection that began while they were gone.
    refusal = f"meta skuid {_set_of(claim.user_id for claim in claims)} reject with tcp reset"
    rules = ['oif != "lo" accept', f"tcp dport . meta skuid {_set_of(allowed)} accept"]
    if loopback:  # At the machine's other addresses, the same port belongs to the inbound proxy.
        rules.append(f"ip daddr 127.0.0.0/8 tcp dport {_set_of(loopback)} {refusal}")
        rules.append(f"ip6 daddr ::1 tcp dport {_set_of(loopback)} {refusal}")
    if everywhere:  # Linux sends the packets for all of its own addresses through "lo".
        rules.append(f"tcp dport {_set_of(everywhere)} {refusal}")

    lines = (
        _HEADER,
        f"add table {_TABLE}",
        f"delete table {_TABLE}",
        f"add table {_TABLE}",
        f"add chain {_TABLE} neighbors {{ type filter hook output priority 0; }}",
        *(f"add rule {_TABLE} neighbors {rule}" for rule in rules),
    )
    return "".join(f"{line}\n" for line in lines)


def _set_of(elements: Iterable[int | str]) -> str:
    return f"{{ {', '.join(sorted(set(map(str, elements))))} }}"


def _is_loaded(root: Path) -> bool:
    return (root / LOADED_FILE.relative_to("/")).exists()


def _remove_guard(root: Path) -> None:
    if not (root / _GUARD_FILE).exists():
        return

    systemctl("stop", [_GUARD], check=False)
    with suppress(Rejected):  # The machine may have neither the table nor nft.
        host.run("nft", f"delete table {_TABLE}")
    for file in _RULES_FILE, _BOOT_LINK, _GUARD_FILE:
        (root / file).unlink(missing_ok=True)
    reload_units()


def _claims(root: Path) -> Iterator[Claim]:
    for mark, text in _marked_texts(root):
        for user in _USER.findall(text):
            if (user_id := host.user_id_of(user)) is not None:
                yield Claim(user_id, mark)


def _marked_texts(root: Path) -> Iterator[tuple[Mark, str]]:
    """Yield the mark and the text of each unit that runs a program or a one-off command."""
    for folder in root / "etc/systemd/system", _one_off_folder(root):
        for unit, mark, text in marked_units(folder):
            if unit.endswith(".service"):
                yield mark, text


def _one_off_folder(root: Path) -> Path:
    return root / "run" / STATE_NAME / "exec"
