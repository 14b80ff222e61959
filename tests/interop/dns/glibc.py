"""Test glibc's resolver. This program needs a private network and ``/etc/resolv.conf``."""

import socket
import sys
from pathlib import Path

from tests.interop.dns.programs import HOSTS
from tests.interop.lifecycle import SERVICE, Observations, run_lifecycle, usable
from tests.interop.port_53 import inside
from tests.support.waiting import poll_until

NAME = f"{SERVICE}.service.waypost"


def lookup() -> set[str]:
    """Return the addresses from ``getaddrinfo``, which queries both address families."""
    try:
        return {str(each[4][0]) for each in socket.getaddrinfo(NAME, 80, type=socket.SOCK_STREAM)}
    except socket.gaierror as error:
        if error.errno not in (socket.EAI_NONAME, socket.EAI_NODATA):
            raise
        return set()


def expect_hosts(*hosts: str) -> None:
    """Wait until the name resolves to exactly these hosts."""
    poll_until(lambda: lookup() == set(hosts), lambda: f"{hosts}, not {lookup()}")


def main(directory: Path) -> None:
    with inside(directory) as cluster:
        expect_hosts()

        def expect(observed: Observations) -> None:
            expect_hosts(*(HOSTS[each] for each in usable(observed)))

        fields = {each: {"host": host} for each, host in HOSTS.items()}
        run_lifecycle(cluster.api, fields, expect, cluster.kill_the_leader)

        left = [HOSTS[each] for each in ("ill", "drained", "gone", "late")]
        cluster.api.register(SERVICE, "six", host="::1")
        expect_hosts(*left, "::1")
        many = [f"127.1.0.{number}" for number in range(60)]
        for host in many:
            cluster.api.register(SERVICE, host, host=host)
        expect_hosts(*left, "::1", *many)  # This answer needs TCP.
    print("passed")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
