"""Run the commands and files of the tutorial on machines with systemd."""

import re
from pathlib import Path

import pytest

from tests.support.downloads import installed
from tests.support.pages import steps_of
from tests.support.paths import ROOT
from tests.support.systemd_machines import PYTHON, Machine, booted

pytestmark = pytest.mark.timeout(600)

TUTORIAL = (ROOT / "docs/tutorials/quickstart.md").read_text()
UP_UNTIL_CTRL_C = """
waypost up > /tmp/up.log 2>&1 &
until grep Responses /tmp/up.log; do kill -0 $! || { cat /tmp/up.log; exit 1; }; sleep 0.2; done
kill -INT $! && wait $!
"""


def _follow(page: str, machines: list[Machine]) -> str:
    """Run the steps of a page in one shell on the first machine, and return their output."""
    installed("prometheus", "prometheus")
    install, *steps = steps_of(page.replace("\nwaypost up\n", UP_UNTIL_CTRL_C))
    assert "pip install" in install  # The machines already have Waypost and the libraries.
    for each in machines:
        each.write("/opt/waypost/bin/uvicorn", f"#!{PYTHON}\nimport uvicorn\nuvicorn.main()", 0o755)
    first = machines[0]
    first.write("/srv/clone/deploy/alerts.yml", (ROOT / "deploy/alerts.yml").read_text())
    first.write("/srv/clone/steps.sh", "".join(steps))

    with first.start("cd /srv/clone; exec bash -e steps.sh 2>&1") as shell:
        result = shell.wait(timeout_s=500)

    print(result.out)
    assert result.code == 0, result.out
    return result.out


def test_tutorial_rejects_a_release_and_alerts_without_a_failed_call(tmp_path: Path) -> None:
    on_one_machine, _ = TUTORIAL.split("## Grow to three machines")

    with booted(tmp_path, ["m1"]) as machines:
        output = _follow(on_one_machine, machines)

    assert "customer | Responses by status: {200: 50}" in output
    assert '"machine":"m1","program":"orders","kind":"service","state":"healthy"' in output
    assert '{"cents":900}' in output
    assert "step 3 of 3" in output
    assert re.search(r"(?m)^prices \w{12}-\w+: accepted", output)
    assert re.search(r"(?m)^orders 1-\w+: unchanged", output)
    assert re.search(r"(?m)^prices \w{12}-\w+: rejected", output)
    assert "The deploy failed with exit code 5." in output
    assert re.search(r"(?m)m1 prices \w{12}-\w+ \| ZeroDivisionError: division by zero$", output)
    assert re.search(r"(?m)m1 customer 1-\w+ \| Responses by status: \{200: \d+\}$", output)
    assert "\nWaypostRolloutRolledBack\n" in output
    assert "fails more often" in output


@pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes.")
def test_tutorial_grows_to_three_machines(tmp_path: Path) -> None:
    with booted(tmp_path, ["m1", "m2", "m3"]) as machines:
        output = _follow(TUTORIAL, machines)

        members = machines[0].run("waypost cluster status --json")
        assert len(re.findall(r'"votes": ?true', members)) == 3, members
        instances = machines[0].run("waypost resolve prices --json")
        for each in machines:
            assert f'"{each.address}"' in instances
            assert f'"machine":"{each.name}","program":"prices"' in output
            log = each.run(
                "until journalctl -t shop-customer -o cat | grep Responses; do sleep 1; done"
            )
            assert re.fullmatch(r"Responses by status: \{200: \d+\}", log.splitlines()[-1])
