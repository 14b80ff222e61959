"""Run the README and some recipes from their own code blocks.

The tutorial needs systemd, so ``tests/system/deployment/systemd/test_tutorial.py`` runs it.
"""

import json
import math
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.support.downloads import installed
from tests.support.namespaces import private_loopback
from tests.support.pages import Page, steps_of
from tests.support.paths import ROOT
from tests.support.processes import Process

# Some recipes wait for a rollout or a database.
pytestmark = pytest.mark.timeout(600)

TUTORIAL = (ROOT / "docs/tutorials/quickstart.md").read_text()
README = (ROOT / "README.md").read_text()
README_TABLES = re.findall(r"(?ms)^```toml\n(.*?)^```", README)
SECURED_NODE = """
waypost cluster secret --output secret
waypost serve --data-dir data --secret-file secret --https-port 8501 &
until waypost status --data-dir data; do sleep 1; done
waypost allow me --admin --data-dir data --output me.token
export WAYPOST=@me.token
"""
STATIC_ORDERS = """
mkdir items && echo 'green tea' > items/1
waypost run orders --version 1 -- python -m http.server 8000 --bind 127.0.0.1 &
waypost ready orders --version 1
"""
DATABASES = """
export REDIS_PASSWORD=tea POSTGRES_PASSWORD=milk
export PATH=$(echo /usr/lib/postgresql/*/bin | tr ' ' :):$PATH
redis-server --save "" --bind 127.0.0.1 --requirepass tea &
chmod 777 $data
export as_nobody="setpriv --reuid=65534 --regid=65534 --clear-groups --pdeathsig KILL"
echo milk > $data/password && chmod 644 $data/password
$as_nobody initdb -D $data/1 -U shop --no-sync --auth scram-sha-256 --pwfile $data/password
$as_nobody postgres -D $data/1 -h 127.0.0.1 -k '' -F &
until PGPASSWORD=milk createdb -h 127.0.0.1 -U shop shop; do sleep 0.2; done
PGPASSWORD=milk $as_nobody pg_basebackup -D $data/2 -h 127.0.0.1 -U shop -R -c fast --no-sync
$as_nobody postgres -D $data/2 -h 127.0.0.2 -k '' -F &
until pg_isready -h 127.0.0.2; do sleep 0.2; done
"""
WORKER = """
until waypost resolve postgres && waypost resolve redis; do sleep 1; done
cat > worker <<'END'
#!/bin/sh -e
write() {
  psql "$DATABASE_URL" -Atc "CREATE TABLE $1 (); SELECT 'wrote to ' || host(inet_server_addr())"
}
python -c 'import os, redis; redis.from_url(os.environ["REDIS_URL"]).incr("items")'
echo wrote to redis
write first
$as_nobody pg_ctl stop -D $data/1
$as_nobody pg_ctl promote -D $data/2
REGISTER --host 127.0.0.2
until write second; do sleep 1; done
$as_nobody pg_ctl stop -D $data/2
END
chmod +x worker
"""
DENIED_CALLER = """
waypost allow orders --calls prices --output orders.token
cat > caller.py <<END
import pathlib, time, httpx
def call(url):
    try:
        return httpx.get(url).raise_for_status().text
    except Exception as error:
        print(error)
urls = "http://stock.waypost/items/1", "http://127.0.0.1:9000/items/1"
results = [call(url) for url in urls]
pathlib.Path("called").touch()
assert not any(results)
deadline = time.monotonic() + 60
for url in urls:
    while not (text := call(url)):
        assert time.monotonic() < deadline, url
        time.sleep(1)
    print(text)
END
waypost run --server @orders.token --upstream stock:9000 -- python caller.py &
until [ -e called ]; do kill -0 $!; sleep 0.2; done
"""
# Prometheus's own port serves as the metrics of both tagged instances.
SCRAPE = """
waypost register orders --port 9090 --ttl 0 --tag metrics
waypost register postgres --port 5432 --ttl 0 --tag metrics --meta metrics_port=9090
waypost register redis --port 6379 --ttl 0
echo 'global: {scrape_interval: 5s}' >> prometheus.yml
prometheus --config.file prometheus.yml --storage.tsdb.path metrics &
until curl -fso targets 127.0.0.1:9090/api/v1/targets && grep -q orders targets &&
    ! grep -q '"unknown"' targets; do kill -0 $!; sleep 1; done
"""
CHAT = """
waypost run chat --version 1 -- python -c '
from websockets.sync.server import serve
serve(lambda peer: peer.send(peer.request.path), "127.0.0.1", 8000).serve_forever()' &
waypost ready chat --version 1
cat > bot.py <<END
import os, websockets.sync.client
with websockets.sync.client.connect(os.environ["CHAT_URL"]) as chat:
    print("Joined", chat.recv())
END
"""
ORDERS_1_0 = """
waypost allow orders --register orders --resolve orders --output orders.token
printf 'import fastapi\\napp = fastapi.FastAPI()\\n' > orders.py
WAYPOST=@orders.token waypost run orders --version 1.0 -- uvicorn orders:app --port 8000 &
old=$!
waypost ready orders --version 1.0
"""
PRINT_VERSIONS = """
echo "[offered $(waypost resolve orders | grep -oP '"version": ?"\\K[^"]+' | sort | xargs)]"
"""
UP = """
waypost up > ready.json 2> up.log &
until [ -s ready.json ]; do kill -0 $! || { cat up.log; exit 1; }; sleep 0.2; done
"""
STOP_OLD = "kill $old; wait $old || true\n"


def _run(steps: list[str], directory: Path) -> str:
    """Run the steps in one shell, which exits at the first failure, and return their output."""
    script = "".join(["trap 'echo \"[exit $?]\"' EXIT\n", *steps])
    env = os.environ | {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "TMPDIR": str(directory),
        "XDG_CACHE_HOME": str(directory),  # The registries of all pages have the same address.
    }
    with (
        private_loopback(),  # The pages use fixed ports.
        Process(
            ["bash", "-ec", script],
            cwd=directory,
            env=env,
            stderr=subprocess.STDOUT,
            own_group=True,
        ) as shell,
    ):
        shell.expect(lambda: "[exit " in shell.out, "the steps end", timeout_s=math.inf)
        assert "[exit 0]" in shell.out, shell.out
        return shell.out


def test_chinese_tutorial_has_the_same_steps() -> None:
    assert steps_of((ROOT / "docs/zh/quickstart.md").read_text()) == steps_of(TUTORIAL)


def _save_files_of_the_readme(directory: Path) -> None:
    for name, text in re.findall(r"(?s)\sas `(\w+\.\w+)`:\n\n```(?:python|js)\n(.*?)```", README):
        (directory / name).write_text(text)
    (directory / "services.toml").write_text(README_TABLES[0])


def test_readme_sets_a_policy_and_calls_from_node(tmp_path: Path) -> None:
    installed("node", "nodejs")
    _save_files_of_the_readme(tmp_path)
    [apply], [url] = re.findall(r"`(waypost apply .*?)`", README), re.findall(r"<(http.*)>", README)
    script = f"""
        export WAYPOST=$(grep -o '@[^"]*token' ready.json)
        echo '{README_TABLES[1]}' >> services.toml
        {apply} > /dev/null
        curl -fsS {url}
        waypost describe orders
        kill $! && wait $!
    """

    output = _run([UP, script], tmp_path)

    assert '{"name":"tea"}' in output
    assert "round_robin" in output


@pytest.mark.needs("consul")
def test_readme_calls_a_service_that_registers_through_the_consul_api(tmp_path: Path) -> None:
    [script] = re.findall(r"(?ms)^```sh\n(waypost serve --with consul.*?)^```", README)

    output = _run([script], tmp_path)

    assert '"Service":"orders"' in output
    assert "Directory listing" in output


def test_readme_token_allows_only_the_named_services(tmp_path: Path) -> None:
    _save_files_of_the_readme(tmp_path)
    script = """
        waypost apply services.toml
        waypost rotate orders --output orders.token
        WAYPOST=@orders.token waypost run --file services.toml orders &
        until waypost resolve orders | grep passing; do kill -0 $!; sleep 0.2; done
        export WAYPOST=@orders.token
        waypost register web --host 127.0.0.1 --port 9 --ttl 0 || echo "[refused $?]"
        waypost resolve web || echo "[refused $?]"
    """

    assert _run([SECURED_NODE, script], tmp_path).count("[refused 4]") == 2


def test_node_and_curl_call_through_the_proxy(tmp_path: Path) -> None:
    installed("node", "nodejs")
    recipes = Page("call-services.md").section("Run Go, Java and Node services")

    output = _run([SECURED_NODE, STATIC_ORDERS, *steps_of(recipes)], tmp_path)

    assert output.count("green tea") == 2


def test_database_guide_connects_and_switches_to_a_standby(tmp_path: Path) -> None:
    installed("redis-server", "redis-server")
    installed("pg_ctlcluster", "postgresql")
    _, text = Page("databases.md").text.split("## Register the database")
    allow, register, connect, *_ = steps_of(text)
    switch = Page("databases.md").command("waypost register postgres")
    worker = WORKER.replace("REGISTER", switch)

    with tempfile.TemporaryDirectory() as data:  # PostgreSQL's user cannot enter tmp_path.
        steps = [SECURED_NODE, f"export data={data}", DATABASES, allow, register, worker, connect]
        output = _run(steps, tmp_path)

    assert re.findall(r"(?m)^wrote to (.*)", output) == ["redis", "127.0.0.1", "127.0.0.2"]


def test_running_callers_reach_a_service_after_it_is_granted(tmp_path: Path) -> None:
    grant = Page("security.md").command("waypost allow orders --add")
    stock = STATIC_ORDERS.replace("orders", "stock")

    output = _run([SECURED_NODE, stock, DENIED_CALLER, grant, "\nwait $!"], tmp_path)

    assert "waypost allow orders --add --resolve" in output
    assert output.count("green tea") == 2


def test_sample_job_scrapes_only_instances_with_metrics(tmp_path: Path) -> None:
    installed("prometheus", "prometheus")
    for name in "prometheus.yml", "alerts.yml":
        text = (ROOT / "deploy" / name).read_text()
        (tmp_path / name).write_text(re.sub(r"10\.0\.0\.\d", "127.0.0.1", text))
    credentials, *_ = steps_of(Page("monitor.md").text)

    _run([SECURED_NODE, credentials, SCRAPE], tmp_path)

    targets = json.loads((tmp_path / "targets").read_text())["data"]["activeTargets"]
    health = [(each["labels"].get("service", "node"), each["health"]) for each in targets]
    assert sorted(health) == [("node", "up"), ("orders", "up"), ("postgres", "up")]


def test_websockets_library_connects_through_the_proxy(tmp_path: Path) -> None:
    command = Page("call-services.md").command("CHAT_URL=")

    assert "Joined /rooms/1" in _run([SECURED_NODE, CHAT, command], tmp_path)


def _offered_versions(steps: list[str], directory: Path) -> list[str]:
    """Start version 1.0, and return the versions that a lookup finds after each step."""
    steps = [SECURED_NODE, ORDERS_1_0, *(step + PRINT_VERSIONS for step in steps)]
    return re.findall(r"\[offered (.*)\]", _run(steps, directory))


def test_rollout_guide_deploys_a_version_and_goes_back(tmp_path: Path) -> None:
    page = Page("rollouts.md")
    allow, deploy = steps_of(page.section("Roll out a version"))
    (go_back,) = steps_of(page.section("Go back to the previous version"))
    deploy = deploy.replace("--no-wait", "--no-wait --steps 25,100 --hold 10s")

    offered = _offered_versions([allow, deploy + STOP_OLD, go_back], tmp_path)

    assert offered == ["1.0", "1.1", "1.0 1.1"]


def test_split_guide_switches_from_blue_to_green(tmp_path: Path) -> None:
    section = Page("rollouts.md").section("Split the traffic, or deploy blue/green")
    start, look_up, switch, remove = steps_of(section)

    offered = _offered_versions([start, look_up, switch, STOP_OLD + remove], tmp_path)

    assert offered == ["1.0", "1.0", "2.0", "2.0"]
