"""Programs that share a machine cannot use each other's private ports."""

import json
import re
import shutil
from pathlib import Path

import pytest

from tests.support.downloads import installed
from tests.support.pages import Page
from tests.support.systemd_machines import PYTHON, Machine, booted
from tests.support.waiting import poll_until

pytestmark = pytest.mark.timeout(600)

_SERVER = f"{PYTHON} -I -m http.server $PORT --bind"
_SHOP = f"""
source = "shop"

[services.db]
mtls = "enforced"
run = {{ command = "{_SERVER} 127.0.0.1", port = 5000 }}

[services.wide]
mtls = "enforced"
run = {{ command = "{_SERVER} ::", port = 5001, mtls_port = 0 }}

[services.api.run]
command = "{_SERVER} 0.0.0.0"
port = 5002
upstreams = {{ DB = "http://db.waypost", 5003 = "http://wide.waypost" }}
"""
_BLOG = """
source = "blog"
services.blog.run = { command = "sh start", port = 6000 }
"""
_START_BLOG = f"""
state=$(test -e /run/waypost-neighbors/loaded && echo protected)
echo "$state" >>"$CACHE_DIRECTORY/starts"
exec {_SERVER} 0.0.0.0
"""
_CONNECT = """
import socket, sys
for address in sys.argv[1:]:
    host, _, port = address.rpartition(":")
    try:
        socket.create_connection((host, int(port)), 10).close()
        print(address)
    except ConnectionRefusedError:
        pass
"""
_OTHER_RULES = (
    "add table inet other; add chain inet other input { type filter hook input priority 0; }"
)


def _reached(machine: Machine, user: str, addresses: set[str]) -> set[str]:
    machine.write("/srv/connect.py", _CONNECT)
    as_user = f"setpriv --reuid={user} --regid=65534 --clear-groups"
    return set(machine.run(f"{as_user} {PYTHON} -I /srv/connect.py {' '.join(addresses)}").split())


def _deploy(machine: Machine, folder: str, files: dict[str, str]) -> str:
    for name, text in files.items():
        machine.write(f"{folder}/{name}", text)
    return machine.run(f"waypost deploy {folder} 2>&1")


def _loopback_listeners(machine: Machine) -> set[str]:
    return set(re.findall(r"127\.0\.0\.1:\d+", machine.run("ss -ltnH")))


def test_neighbor_is_refused_after_a_flush_and_a_reboot(tmp_path: Path) -> None:
    installed("nft", "nftables")
    with booted(tmp_path, ["m1"]) as (m1,):
        m1.run(f"waypost serve --install --host {m1.address}; nft '{_OTHER_RULES}'")
        other_rules = m1.run("nft list ruleset")
        output = _deploy(m1, "/srv/shop/r1", {"services.toml": _SHOP, "index.html": "private"})
        assert "firewall rules" not in output
        m1.run("(echo flush ruleset; nft list ruleset) >/srv/saved.nft")  # It lacks blog's user.
        _deploy(m1, "/srv/blog/r1", {"services.toml": _BLOG, "start": _START_BLOG})
        assert m1.run("nft list table inet other") == other_rules

        [proxy] = re.findall(r"127\.0\.0\.1:2\d{4}", m1.run("ss -ltnH"))
        wide = {f"{host}:5001" for host in ("127.0.0.1", "127.0.0.2", "::1", m1.address)}
        of_api = {proxy, "127.0.0.1:5003", "::1:5003"}
        of_db = {"127.0.0.1:5000", "0.0.0.0:5000", "::ffff:127.0.0.1:5000"}
        public = {f"{m1.address}:5000", "127.0.0.1:5002", "127.0.0.1:6000"}
        everything = wide | of_api | of_db | public

        def expect_protection() -> None:
            assert _reached(m1, "blog-blog", everything) == public
            assert _reached(m1, "shop-api", everything) == public | of_api
            assert _reached(m1, "shop-db", everything) == public | of_db
            for user in "root", "waypost", "sshd":
                assert _reached(m1, user, everything) == everything
            call = f"curl -sf http://{proxy} http://localhost:5003"
            poll_until(lambda: m1.attempt(call).out == "private" * 2)

        expect_protection()

        # A one-off command has a proxy of its own.
        script = "echo $DB; curl -sf $DB; echo; exec sleep 600"
        with m1.start(f"exec waypost exec api -- sh -c '{script}'") as command:
            own_proxy = {command.read_line().strip().removeprefix("http://")}
            assert command.read_line().strip() == "private"
            assert own_proxy != {proxy}
            assert not _reached(m1, "blog-blog", own_proxy)

        for reload in "nft flush ruleset", "nft -f /srv/saved.nft":
            m1.run(reload)
            poll_until(lambda: not _reached(m1, "blog-blog", of_db), timeout_s=10)
        expect_protection()

        m1.run("sync")
        m1.cut_power()
        m1.boot()
        poll_until(lambda: _reached(m1, "root", everything) == everything)
        expect_protection()
        assert m1.run("cat /var/cache/blog-blog/starts").split() == ["protected"] * 2

        m1.run("waypost deploy --remove /srv/shop/r1")
        assert not m1.run("nft list ruleset; find /etc -name 'waypost-neighbors*'")


@pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes.")
def test_machine_without_nftables_gets_only_a_restart_and_says_so(tmp_path: Path) -> None:
    installed("nft", "nftables")

    def problems() -> str:
        return json.dumps(json.loads(m1.attempt("waypost status --json").out)["problems"])

    with booted(tmp_path, ["m1"]) as (m1,):
        m1.run(f"waypost serve --install --host {m1.address}")
        m1.write("/srv/shop/r1/services.toml", _SHOP)
        m1.run("mount --bind /dev/null /usr/sbin/nft")

        refusal = m1.attempt("waypost deploy /srv/shop/r1")
        assert refusal.code == 4
        assert "Install the package nftables on m1" in refusal.err
        assert not m1.run("find /etc/systemd/system -name 'shop*'")

        m1.run("umount /usr/sbin/nft; waypost deploy /srv/shop/r1")
        m1.run("cp /usr/sbin/nft /srv; mount --bind /dev/null /usr/sbin/nft")
        m1.run("/srv/nft flush ruleset")
        output = m1.run("waypost deploy /srv/shop/r1 --restart api 2>&1")

        assert output.count("They need the package nftables") == 1
        assert len(json.loads(m1.run("waypost mtls db --json"))["open_to_neighbors"]) == 1
        poll_until(lambda: "can bypass mutual TLS for db" in problems(), problems)

        m1.run("umount /usr/sbin/nft")
        assert "firewall rules" not in m1.run("waypost deploy /srv/shop/r1 2>&1")
        assert not _reached(m1, "shop-api", {"127.0.0.1:5000"})
        poll_until(lambda: "can bypass" not in problems(), problems)


@pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes.")
def test_recipes_of_the_guides_work_beside_a_refused_neighbor(tmp_path: Path) -> None:
    programs = max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)
    if not (programs and shutil.which("caddy") and shutil.which("redis-server")):
        pytest.skip("needs apt-get install postgresql caddy redis-server")

    databases, gateways = Page("databases.md"), Page("gateways.md")
    [postgres] = re.findall(
        r"(?s)```toml\n(.*?)```", databases.section("Run PostgreSQL from the file")
    )
    redis = re.sub(r"stop_signal.*\n", "", postgres).replace("services.db", "services.cache")
    redis = redis.replace("postgres", "redis").replace("POSTGRES", "REDIS")
    worker = """
[workers.client]
command = "sleep infinity"
upstreams.DB = "postgresql://postgres:$POSTGRES_PASSWORD@db.waypost/postgres"
upstreams.CACHE = "redis://default:$REDIS_PASSWORD@cache.waypost"
"""
    gateway = gateways.files["services.toml"]
    files = {
        "services.toml": f'source = "shop"\n{postgres}{redis}{gateway}{worker}',
        "start-postgres": re.sub(
            r"/usr/lib/postgresql/\d+/bin", str(programs), databases.files["start-postgres"]
        ),
        "start-redis": databases.files["start-redis"],
        "Caddyfile": gateways.files["Caddyfile"].replace(
            "reverse_proxy", "tls internal\nreverse_proxy"
        ),
        "app.py": "from starlette.responses import Response\napp = Response('orders')",
        ".env": "POSTGRES_PASSWORD=test1\nREDIS_PASSWORD=test2\n",
    }
    queries = f'{programs}/psql "$DB" -Atc "SELECT 42"; redis-cli -u "$CACHE" ping'
    calls = (
        f"waypost exec client -- sh -c '{queries}'\n"
        "curl -ksf --resolve shop.example.com:443:127.0.0.1 https://shop.example.com"
    )

    with booted(tmp_path, ["m1"]) as (m1,):
        m1.run(f"waypost serve --install --host {m1.address}")
        before = _loopback_listeners(m1)
        m1.write(
            "/srv/shop/r1/.venv/bin/uvicorn", f"#!{PYTHON}\nimport uvicorn\nuvicorn.main()", 0o755
        )
        _deploy(m1, "/srv/shop/r1", files)
        _deploy(m1, "/srv/blog/r1", {"services.toml": _BLOG, "start": _START_BLOG})
        private = _loopback_listeners(m1) - before
        assert len(private) == 6  # Three services, and three upstreams

        def expect_only_permitted_calls() -> None:
            poll_until(lambda: _reached(m1, "root", private) == private)
            poll_until(
                lambda: m1.attempt(calls).out.split() == ["42", "PONG", "orders"],
                lambda: m1.attempt(calls),
            )
            assert not _reached(m1, "blog-blog", private)

        expect_only_permitted_calls()
        m1.run("nft flush ruleset")
        poll_until(lambda: not _reached(m1, "blog-blog", private), timeout_s=10)
        expect_only_permitted_calls()
        m1.cut_power()
        m1.boot()
        expect_only_permitted_calls()
