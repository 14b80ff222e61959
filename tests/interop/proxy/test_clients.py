"""Real clients reach real servers through ``waypost run --upstream``, on a secured cluster."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.interop.postgres import Postgres
from tests.interop.proxy.scenarios import caller_command
from tests.interop.proxy.wrapped_programs import Programs
from tests.support.clients.xds.secured_cluster import SecuredCluster
from tests.support.downloads import conda_environment, from_pypi, installed
from tests.support.network_guard.plugin import guard_environment
from tests.support.ports import free_port, free_ports
from tests.support.processes import Process
from tests.support.waiting import poll_until

pytestmark = [
    pytest.mark.outside_gate("It downloads or compiles third-party programs."),
    pytest.mark.timeout(600),  # A test may have to install its programs.
]

ECHO = """
import sys, uvicorn
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

async def echo(request):
    return Response(await request.body())

app = Starlette(routes=[Route("/", echo, methods=["GET", "POST"])])
uvicorn.run(app, port=int(sys.argv[1]), http="httptools")
"""
CHAT = """
import sys
from websockets.sync.server import serve

def echo(socket):
    socket.send(sys.argv[1] + socket.request.path)
    for message in socket:
        socket.send(message)

serve(echo, "127.0.0.1", int(sys.argv[1])).serve_forever()
"""
CHAT_CLIENT = """
import os
from websockets.sync.client import connect

for _ in range(40):
    with connect(os.environ["URL"]) as socket:
        print(socket.recv())
        socket.send(message := os.urandom(500_000))
        assert socket.recv() == message
        assert socket.ping().wait(60)
    assert socket.close_code == 1000
"""
REDIS_CLIENT = """
import os, redis, sys

client = redis.from_url(os.environ["URL"])
for _ in sys.stdin:
    value = os.urandom(5_000_000)
    assert client.pipeline().set("key", value).get("key").execute() == [True, value]
    print(client.info("server")["tcp_port"], client.client_info()["db"], flush=True)
"""
PIKA_CLIENT = """
import os, pika

with pika.BlockingConnection(pika.URLParameters(os.environ["URL"])) as connection:
    channel = connection.channel()
    channel.queue_declare("orders", exclusive=True)
    channel.basic_publish("", "orders", b"tea")
    print(next(channel.consume("orders"))[2].decode())
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredCluster]:
    with SecuredCluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


@pytest.fixture
def programs(cluster: SecuredCluster) -> Iterator[Programs]:
    # PostgreSQL runs as another user, who cannot enter pytest's directories.
    with TemporaryDirectory() as directory, Programs(cluster, Path(directory)) as programs:
        yield programs


def lines_of(process: Process) -> set[str]:
    assert process.wait().code == 0, process
    return set(process.out.splitlines())


def test_post_from_java_to_uvicorn_keeps_its_body(programs: Programs) -> None:
    programs.serve("echo", port := free_port(), "--", sys.executable, "-c", ECHO, str(port))
    java, env = caller_command("java"), {"CALLS": "10", "TIMEOUT_S": "60"}

    proxied = programs.call("http://echo.waypost/", *java, variable="ORDERS_URL", **env)
    assert lines_of(proxied) == {"GET 200 ", "POST 200 tea"}

    # Java offers an upgrade to h2c, and uvicorn 0.58.0 with httptools 0.9.0 then skips the body.
    env["ORDERS_URL"] = f"http://127.0.0.1:{port}/"
    with programs.cli.start(command=java, env=env) as direct:
        assert "POST 200 " in lines_of(direct)


def test_websockets_connects_to_every_instance(programs: Programs) -> None:
    for port in (ports := free_ports(2)):
        programs.serve("chat", port, "--", sys.executable, "-c", CHAT, str(port))

    client = programs.call("ws://chat.waypost/room?a=1", sys.executable, "-c", CHAT_CLIENT)

    assert lines_of(client) == {f"{port}/room?a=1" for port in ports}


def test_redis_py_moves_to_the_server_that_replaces_its_own(programs: Programs) -> None:
    redis = installed("redis-server", "redis-server"), "--bind", "127.0.0.1", "--requirepass", "pw"
    old, new = free_ports(2)
    server = programs.serve("redis", old, "--", *redis, "--save", "", "--port", str(old))
    client = programs.call("redis://:pw@redis.waypost/3", sys.executable, "-c", REDIS_CLIENT)
    client.write_line("")
    assert client.read_line() == f"{old} 3"

    programs.serve("redis", new, "--", *redis, "--save", "", "--port", str(new))
    server.stop()

    client.write_line("")
    assert client.read_line() == f"{new} 3"


def test_tag_selects_the_postgresql_primary(programs: Programs) -> None:
    postgres, (primary, standby) = Postgres(), free_ports(2)
    programs.cli.directory.chmod(0o777)

    def start(role: str, port: int, create: str) -> None:
        create = f"{postgres.prefix}{create} -D {role} -U postgres --no-sync"
        subprocess.run(create.split(), cwd=programs.cli.directory, check=True)
        command = f"{postgres.prefix}postgres -k . -D {role} -p {port}"
        programs.serve("db", port, "--tag", role, "--", *command.split())
        is_ready = [postgres.programs / "pg_isready", "-qh", "127.0.0.1", "-p", str(port)]
        poll_until(lambda: subprocess.call(is_ready) == 0)

    def ports_behind(host: str) -> set[int]:
        psql = f'{postgres.programs}/psql "$URL" -Atc "SHOW port"'
        script = f"for _ in $(seq 40); do {psql}; done"
        client = programs.call(f"postgresql://postgres@{host}/postgres", "sh", "-ec", script)
        return set(map(int, lines_of(client)))

    start("primary", primary, "initdb")
    start("standby", standby, f"pg_basebackup -h 127.0.0.1 -p {primary} -R -c fast")

    assert ports_behind("primary.db.service.waypost") == {primary}
    assert ports_behind("db.waypost") == {primary, standby}


def test_pika_publishes_and_consumes(programs: Programs, tmp_path: Path) -> None:
    rabbitmq, (port, epmd, peers) = conda_environment("rabbitmq-server=4.2.5"), free_ports(3)
    env = {
        "PATH": f"{rabbitmq}/bin:/usr/bin:/bin",
        "HOME": str(tmp_path),
        "ERL_ROOTDIR": f"{rabbitmq}/lib/erlang",
        "ERL_EPMD_ADDRESS": "127.0.0.1",
        "ERL_EPMD_PORT": str(epmd),
        "RABBITMQ_NODENAME": "rabbit@localhost",
        "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
        "RABBITMQ_NODE_PORT": str(port),
        "RABBITMQ_DIST_PORT": str(peers),
        "RABBITMQ_MNESIA_BASE": str(tmp_path),
        "RABBITMQ_LOG_BASE": str(tmp_path),
    }
    # Erlang would otherwise start its port mapper as a daemon, which outlives the test.
    programs.enter_context(Process([rabbitmq / "bin/epmd"], env=env))
    command = f"{rabbitmq}/lib/rabbitmq/sbin/rabbitmq-server"
    server = programs.serve("mq", port, "--", command, **env)
    programs.callback(server.stop)
    server.wait_for_stdout("completed with")

    pika = guard_environment(from_pypi("pika==1.5.2"))
    client = programs.call(
        "amqp://guest:guest@mq.waypost/", sys.executable, "-c", PIKA_CLIENT, **pika
    )

    assert lines_of(client) == {"tea"}
