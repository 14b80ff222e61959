"""Renew TTL checks through an agent while the agent's node dies. None of them may expire.

    python -m tests.interop.consul.apps.lost_node DIRECTORY

Vault renews its check only a fraction of a second before it expires, so it depends on this.
"""

import json
import re
import sys
from pathlib import Path
from typing import Final

from tests.interop.consul.apps.machines import Machine, waypost_cluster
from tests.support.waiting import poll_until

CHECK_IDS: Final = [f"check-{number}" for number in range(9)]
"""Enough checks that the surviving nodes run some of them."""
AGENT: Final = "http://127.0.0.1:8500/v1/agent"


def run(nodes: list[Machine], machine: Machine) -> None:
    host = re.findall(r"Connected to the registry at ([\d.]+)", machine.log("agent"))[-1]
    (node,) = [each for each in nodes if each.host == host]
    # The TTL is shorter than the time that the agent needs to fail over.
    for check_id in CHECK_IDS:
        check = {"Name": check_id, "TTL": "1s", "Status": "passing"}
        machine.write(check_id, json.dumps(check))
    machine.run(f"curl --fail -T {{{','.join(CHECK_IDS)}}} {AGENT}/check/register")
    node.power_off()

    def statuses() -> set[str]:
        checks = machine.get(f"/v1/health/node/{machine.name}")
        return {check["Status"] for check in checks if check["CheckID"] in CHECK_IDS}

    # This renewal waits for the failover. The other checks show whether it would have been late.
    machine.run(f"curl --fail -X PUT {AGENT}/check/pass/{CHECK_IDS[0]}")
    assert statuses() == {"passing"}
    poll_until(lambda: "critical" in statuses())


if __name__ == "__main__":
    with waypost_cluster(Path(sys.argv[1]), "--operate '*'") as started:
        run(started[:3], started[3])
