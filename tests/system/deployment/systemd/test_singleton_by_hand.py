"""``systemctl start`` runs a scheduled singleton, before and after a run of its timer."""

from pathlib import Path

import pytest

from tests.support.systemd_machines import booted

pytestmark = [
    pytest.mark.timeout(400),
    pytest.mark.outside_gate("It boots a machine. A unit test has the rule for the timer's stamp."),
]

FILE = """
source = "shop"

[jobs.report]
command = "sh report.sh"
schedule = "yearly"
singleton = true
"""
START = "systemctl start --all --state=loaded 'shop-report@*.service'"

# systemd takes the time of the last run from the stamp, so the timer then catches up.
CATCH_UP = """
timer=$(cd /etc/systemd/system; echo shop-report@*.timer)
systemctl stop $timer
systemctl daemon-reload
touch --date 2020-01-01 /var/lib/systemd/timers/stamp-$timer
systemctl start $timer
until test $(date --reference /var/lib/systemd/timers/stamp-$timer +%Y) != 2020; do sleep 0.1; done
while systemctl list-jobs | grep shop-report; do sleep 0.1; done
"""


def test_start_by_hand_runs_although_no_time_is_due(tmp_path: Path) -> None:
    with booted(tmp_path, ["m1"]) as (m1,):
        m1.run(f"waypost serve --install --host {m1.address}")
        m1.write("/srv/r1/services.toml", FILE)
        m1.write("/srv/r1/report.sh", 'echo ran >>"$CACHE_DIRECTORY/runs"')
        m1.run("waypost deploy /srv/r1")

        counts = list[str]()
        for script in START, CATCH_UP, START, START:
            m1.run(script)
            counts.append(m1.run("wc -l </var/cache/shop-report/runs"))

        assert counts == ["1", "1", "2", "3"]
        assert m1.run("journalctl -t shop-report | grep --count 'is skipped'") == "1"
