"""Replace programs that take longer to stop than their drain allows, such as Celery."""

import shutil
from pathlib import Path

import pytest

from tests.support.systemd_machines import PYTHON, booted
from tests.support.waiting import poll_until

pytestmark = pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes.")

FILE = """
source = "shop"
[services.broker.run]
command = "redis-server --port $PORT --save ''"
port = 6379
version = "1"
[workers.export]
command = "sh -c '{python} -m celery --app tasks worker --concurrency 1; echo done'"
calls = ["broker"]
drain = "{drain}"
"""
TASKS = """
import pathlib, time
import celery

app = celery.Celery(broker="redis://127.0.0.1:6379")

@app.task
def export(name):
    print(name + " has begun")
    while not pathlib.Path("/srv/may-end").exists():
        time.sleep(0.1)
    print(name + " has ended")
"""
SERVICE = """
source = "shop"
[services.web]
rollout = {{ automatic = false }}
[services.web.run]
command = "env --ignore-signal=TERM {python} -m http.server $PORT"
drain = "1s"
"""


@pytest.mark.timeout(600)
def test_kill_is_reported_and_a_raised_drain_saves_the_task(tmp_path: Path) -> None:
    pytest.importorskip("celery")
    if not shutil.which("redis-server"):
        pytest.skip("needs Redis (apt-get install redis-server)")

    with booted(tmp_path, ["m1"]) as (m1,):
        m1.run(f"waypost serve --install --host {m1.address}")
        for release, drain in ("r1", "2s"), ("r2", "2s"), ("r3", "5m"):
            m1.write(f"/srv/{release}/services.toml", FILE.format(python=PYTHON, drain=drain))
            m1.write(f"/srv/{release}/tasks.py", TASKS)

        def log() -> str:
            return m1.run("journalctl --identifier shop-export --output cat")

        def begin_task(name: str) -> None:
            m1.run(f"cd /srv/r1; {PYTHON} -c 'import tasks; tasks.export.delay(\"{name}\")'")
            poll_until(lambda: f"{name} has begun" in log(), log)

        m1.run("waypost deploy /srv/r1")
        begin_task("first")
        output = m1.run("waypost deploy /srv/r2 2>&1")
        assert "was killed, because it had not stopped within its drain" in output
        assert "had not stopped within its drain" in m1.attempt("waypost status --json").out

        begin_task("second")
        with m1.start("waypost deploy /srv/r3 2>&1") as deploy:
            # Without a file, the children of a shell get only 35 s.
            deploy.expect(
                lambda: deploy.out.count("Waiting for it to stop") >= 4, "progress", timeout_s=120
            )
            m1.write("/srv/may-end", "")
            result = deploy.wait()

        assert result.code == 0
        assert "killed" not in result.out
        assert "second has ended" in log()


@pytest.mark.timeout(600)
def test_killed_service_has_its_reason_in_the_history(tmp_path: Path) -> None:
    with booted(tmp_path, ["m1"]) as (m1,):
        m1.run(f"waypost serve --install --host {m1.address}")
        for release in "r1", "r2":
            m1.write(f"/srv/{release}/services.toml", SERVICE.format(python=PYTHON))
        m1.run("waypost deploy /srv/r1")

        output = m1.run("waypost deploy /srv/r2 2>&1")

        assert "was killed, because it had not stopped within its drain" in output
        assert "had not stopped within its drain" in m1.run("waypost history web --json")
