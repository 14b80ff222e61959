"""Replace a scheduled job whose run hangs."""

import re
from pathlib import Path

import pytest

from tests.support.systemd_machines import booted

pytestmark = [
    pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes."),
    pytest.mark.timeout(300),
]

FILE = """
source = "shop"
[jobs.report]
command = "{command}"
schedule = "*:*:0/5"
"""


def test_hung_run_is_reported_until_it_is_stopped(tmp_path: Path) -> None:
    with booted(tmp_path, ["m1"]) as (m1,):
        m1.run(f"waypost serve --install --host {m1.address}")
        m1.run("ln -sf /usr/share/zoneinfo/Asia/Tokyo /etc/localtime")
        m1.write("/srv/r1/services.toml", FILE.format(command="sleep 600"))
        m1.write("/srv/r2/services.toml", FILE.format(command="true"))

        m1.run("waypost deploy /srv/r1")
        m1.run("until waypost list jobs | grep overdue; do sleep 1; done")
        status = " ".join(m1.attempt("waypost status").out.split())
        assert re.search(r"version r1-\w+ on m1 is still going", status)

        output = " ".join(m1.run("waypost deploy /srv/r2 2>&1").split())
        assert re.search(r"report r1-\w+ is still going on m1, and holds up the new", output)

        [stop] = re.findall(r"'(systemctl stop .*?)'", output)
        m1.run(stop)
        m1.run("until waypost list jobs | grep 'succeeded.*r2-'; do sleep 1; done")
