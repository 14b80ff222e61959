"""A machine whose outgoing connections may use any port. In other tests, the list is read-only."""

from pathlib import Path

import pytest

from tests.support.systemd_machines import PYTHON, Machine, booted
from tests.support.waiting import poll_until

pytestmark = [
    pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes."),
    pytest.mark.timeout(300),
]

FILE = f"""
source = "shop"
[services.api.run]
command = "{PYTHON} -m http.server --bind 127.0.0.1 $PORT"
[services.web.run]
command = "{PYTHON} -m http.server --bind 127.0.0.1 $PORT"
port = 41000
[jobs.report]
command = "true"
schedule = "yearly"
upstreams = {{ API = "http://api.waypost" }}
"""
SETTINGS = """
net.ipv4.ip_local_port_range = 1024 65535
net.ipv4.ip_local_reserved_ports = 50000-50002
"""
# Only the keys of the machine's own network namespace become writable, and only they are set.
SYSCTL_UNIT = """
[Unit]
DefaultDependencies=no
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=mount --bind /proc/sys/net/ipv4 /proc/sys/net/ipv4
ExecStart=mount -o remount,bind,rw /proc/sys/net/ipv4
ExecStart=/lib/systemd/systemd-sysctl /etc/sysctl.d/99-tuning.conf
[Install]
WantedBy=multi-user.target
"""
CONNECT_FROM_FIRST_PORT = """
import socket, time
connection = socket.create_connection(("127.0.0.1", 22), source_address=("127.0.0.1", 20000))
print(flush=True)
time.sleep(300)
"""


def _reserved(machine: Machine) -> set[int]:
    ports = set[int]()
    for entry in machine.run("cat /proc/sys/net/ipv4/ip_local_reserved_ports").split(","):
        first, _, last = entry.partition("-")
        ports.update(range(int(first), int(last or first) + 1))
    return ports


def test_ports_stay_reserved_beside_those_of_the_machine(tmp_path: Path) -> None:
    with booted(tmp_path, ["m1"]) as (m1,):
        m1.write("/etc/sysctl.d/99-tuning.conf", SETTINGS)
        m1.write("/etc/systemd/system/systemd-sysctl.service", SYSCTL_UNIT)
        m1.run("systemctl enable --now systemd-sysctl")

        m1.run(f"waypost serve --install --host {m1.address} --port 42000")
        before_deploy = _reserved(m1)
        assert before_deploy >= {42000, 50000, 50001, 50002}

        m1.write("/srv/shop/r1/services.toml", FILE)
        with m1.start(f"exec {PYTHON} -c '{CONNECT_FROM_FIRST_PORT}'") as caller:
            caller.read_line()
            m1.run("waypost deploy /srv/shop/r1")
        expected = before_deploy | {20001, 20002, 41000}
        assert _reserved(m1) >= expected

        m1.run("echo 50000 >/proc/sys/net/ipv4/ip_local_reserved_ports")
        m1.run("waypost deploy /srv/shop/r1")
        assert _reserved(m1) == expected - {50001, 50002}

        m1.run("systemctl restart systemd-sysctl")
        poll_until(lambda: _reserved(m1) == expected)

        m1.cut_power()
        m1.boot()
        poll_until(lambda: m1.attempt("systemctl is-active waypost").code == 0, timeout_s=60)
        assert _reserved(m1) == expected
