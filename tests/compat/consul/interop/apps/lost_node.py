"""Renew TTL checks through an agent while the agent's node dies. None of them may expire.

    python -m tests.compat.consul.interop.apps.lost_node DIRECTORY

Vault renews its check only a fraction of a second before it expires, so it depends on this.
"""

import json
import re
import sys
import time
from pathlib import Path
from typing import Final

from tests.compat.consul.interop.apps.machines import Machine, waypost_cluster
from tests.support.waiting import poll_until

CHECK_IDS: Final = [f"check-{number}" for number in range(9)]
"""Enough checks that the surviving nodes run some of them."""
AGENT: Final = "http://127.0.0.1:8500/v1/agent"
TTL_S: Final = 2
"""Shorter than the time that the agent needs to fail over and repeat a renewal."""


def run(nodes: list[Machine], machine: Machine) -> None:
    host = re.findall(r"Connected to the registry at ([\d.]+)", machine.log("agent"))[-1]
    (node,) = [each for each in nodes if each.host == host]
    for check_id in CHECK_IDS:
        check = {"Name": check_id, "TTL": f"{TTL_S}s", "Status": "passing"}
        machine.write(check_id, json.dumps(check))
    all_ids = f"{{{','.join(CHECK_IDS)}}}"
    machine.run(f"curl --fail -T {all_ids} {AGENT}/check/register")

    def renew_in_time() -> float | None:
        began_s = time.monotonic()
        machine.run(f"curl --fail -X PUT {AGENT}/check/pass/{all_ids}")
        return began_s if time.monotonic() - began_s < TTL_S / 4 else None

    # On a busy machine, nine requests can outlast the TTL. A check that is overdue before the node
    # dies has to expire.
    renewed_s = poll_until(renew_in_time)
    node.power_off()
    off_s = time.monotonic()

    def failed() -> dict[str, str]:
        checks = machine.get(f"/v1/health/node/{machine.name}")
        assert {*CHECK_IDS} <= {each["CheckID"] for each in checks or ()}, checks
        return {each["CheckID"]: each["Output"] for each in checks if each["Status"] != "passing"}

    # This renewal waits for the failover. The other checks show whether it would have been late.
    machine.run(f"curl --fail -X PUT {AGENT}/check/pass/{CHECK_IDS[0]}")
    if expired := failed():
        print(
            f"Node {node.name} was off {off_s - renewed_s:.1f} s after the renewals began. "
            f"{time.monotonic() - off_s:.1f} s later, these checks had failed: {expired}"
        )
        sys.exit(1)
    poll_until(lambda: failed().keys() & CHECK_IDS)


if __name__ == "__main__":
    with waypost_cluster(Path(sys.argv[1]), "--operate '*/*'") as started:
        run(started[:3], started[3])
