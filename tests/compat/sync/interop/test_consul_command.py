"""Run the ``consul`` commands of docs/compat/migrate.md."""

import json
import subprocess
import sys
from pathlib import Path

import httpx2
import pytest

from tests.compat.sync.interop.servers import Consul
from tests.support.downloads import from_conda
from tests.support.processes import FREE_API_PORTS, Cli
from tests.support.waiting import poll_until
from tests.system.procedures.guides import blocks

pytestmark = pytest.mark.outside_gate("It downloads or compiles third-party programs.")

GUIDE = ["docs/compat/migrate.md"]


def shell(cli: Cli, script: str, **variables: str) -> None:
    consul = Path(from_conda("consul", "consul=1.7.3"))
    env = cli.env | variables | {"PATH": f"{consul.parent}:{Path(sys.executable).parent}"}
    subprocess.run(["/bin/sh", "-ec", script], env=env, cwd=cli.directory, check=True)


@pytest.mark.needs("agent")
def test_services_from_files_survive_a_restart_of_the_agent(tmp_path: Path) -> None:
    cli, files = Cli(tmp_path), tmp_path / "consul.d"
    start = "agent", *FREE_API_PORTS, "--data-dir", str(tmp_path / "agent")
    register = blocks("Service definition files", pages=GUIDE).replace("/etc/", "")

    def passing() -> set[str]:
        checks = httpx2.get(f"http://{node.http}/v1/health/state/passing").json()
        return {each["ServiceName"] for each in checks} & {"web", "db", "cache"}

    with cli.serve() as node:
        # The check of "web" can pass only after the restart, when this key exists.
        key = f"http://{node.http}/v1/kv/up"
        check = {"http": key, "tls_skip_verify": True, "interval": "1s"}
        files.mkdir()
        (files / "consul.hcl").write_text('data_dir = "/opt/consul"')
        web = {"name": "web", "port": 80, "enable_tag_override": True, "check": check}
        (files / "web.json").write_text(json.dumps({"service": web}))
        (files / "stores.hcl").write_text(f"""
            services {{ name = "db", checks = [{{ tcp = "{node.http}", interval = "1s" }}] }}
            services {{ name = "cache", check {{ ttl = "1h", status = "passing" }} }}
        """)
        with cli.start(*start, server=node.address) as agent:
            shell(cli, register, CONSUL_HTTP_ADDR=agent.read_json()["http"])
            poll_until(lambda: passing() == {"db", "cache"})
            agent.stop()
        httpx2.put(key)

        with cli.start(*start, server=node.address) as agent:
            poll_until(lambda: passing() == {"web", "db", "cache"})
            deregister = "consul services deregister consul.d/stores.hcl"
            shell(cli, deregister, CONSUL_HTTP_ADDR=agent.read_json()["http"])
            poll_until(lambda: passing() == {"web"})


@pytest.mark.needs("consul")
def test_keys_and_declarations_can_leave_waypost(tmp_path: Path) -> None:
    cli = Cli(tmp_path)
    with cli.serve() as node, Consul(tmp_path / "consul") as consul:
        httpx2.put(f"http://{node.http}/v1/kv/shop/key?flags=7", content=b"\xff")
        (file := tmp_path / "shop.toml").write_text("[services.orders]\nmin_instances = 2\n")
        assert cli.run("apply", str(file), server=node.address).code == 0
        script = blocks("Leave Waypost", pages=GUIDE)
        script = script.replace("consul.example:8500", f"127.0.0.1:{consul.port}")

        shell(cli, script, CONSUL_HTTP_ADDR=node.http, WAYPOST=node.address)

        _, entry = consul.client.kv.get("shop/key")
    assert (entry["Value"], entry["Flags"]) == (b"\xff", 7)
    assert "[services.orders]" in (tmp_path / "declarations.toml").read_text()
