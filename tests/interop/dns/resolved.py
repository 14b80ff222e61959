"""Test systemd-resolved. This program needs private network and mount namespaces."""

import re
import subprocess
import sys
from pathlib import Path

from tests.interop.dns.programs import Registry, dig
from tests.interop.dns.sid import current
from tests.support.clients.program import Program
from tests.support.paths import ROOT
from tests.support.waiting import poll_until
from waypost._server.api.dns.settings import DnsSettings

PAGE = ROOT / "docs/reference/apis/dns.md"
SETTINGS = Path("/etc/systemd")
STATE = Path("/run/systemd/resolve")
UNPRIVILEGED_UID = 65534
PROGRAM = ("systemd-resolved", "usr/lib/systemd/systemd-resolved")
SETUP = f"""
ip link set lo up
ip link add outside type veth peer name inside
ip address add 192.0.2.1/24 dev outside
ip link set outside up
ip link set inside up
mount -t tmpfs tmpfs /run
mkdir -p {SETTINGS} {STATE}
chown {UNPRIVILEGED_UID} {STATE}
mount -t tmpfs tmpfs {SETTINGS}
"""
"""systemd-resolved sends no query unless an interface besides loopback is up."""


class Resolved(Program):
    """systemd-resolved, which writes its files once it listens."""

    def is_ready(self) -> bool:
        return (STATE / "stub-resolv.conf").exists()


def main(directory: Path) -> None:
    """Resolve one name through the registry, and one through another DNS server."""
    subprocess.run(["sh", "-ec", SETUP], check=True)
    found = re.search(r"# systemd-resolved, [^\n]*: (/\S+)\n(.*?)\n\n", PAGE.read_text(), re.DOTALL)
    assert found is not None
    with Registry() as registry, Registry(DnsSettings(domains=("elsewhere",))) as other:
        registry.register("o-1", "127.1.0.1", service="orders")
        other.register("w-1", "127.1.0.2", service="web")
        place = Path(found[1])
        place.parent.mkdir()
        place.write_text(found[2].replace("127.0.0.1:8600", registry.dns))
        (SETTINGS / "resolved.conf").write_text(f"[Resolve]\nDNS={other.dns}\nDNSSEC=no\n")
        capabilities = "+net_bind_service,+net_raw,+dac_read_search"
        unprivileged = [
            *("setpriv", f"--reuid={UNPRIVILEGED_UID}", "--clear-groups"),
            *(f"--inh-caps={capabilities}", f"--ambient-caps={capabilities}"),
        ]
        resolved = current(*PROGRAM)
        with Resolved(directory, [*unprivileged, *resolved]) as program:
            names = ("orders.service.waypost", "web.service.elsewhere")
            poll_until(
                lambda: dig("53", *names, at="127.0.0.53") == ["127.1.0.1", "127.1.0.2"],
                program.log,
            )
    print("passed")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
