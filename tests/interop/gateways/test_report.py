"""``waypost report`` as a process at the end of a pipe."""

import json
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from tests.support.clients.xds.secured_cluster import SecuredCluster
from tests.support.jwts import sign
from tests.support.nodes import server_in_thread
from tests.support.ports import free_port
from tests.support.processes import Cli, Process


def line(status: int = 200, age_s: float = 0, port: int = 8000) -> str:
    upstream = {"upstream_addr": f"127.1.0.1:{port}", "upstream_status": status}
    return json.dumps({"msec": time.time() - age_s, "service": "orders", **upstream})


@pytest.fixture
def cli(tmp_path: Path) -> Cli:
    return Cli(tmp_path)


def start(cli: Cli, server: str) -> Process:
    return cli.start("report", server=server, stdin=subprocess.PIPE)


@contextmanager
def registry(cli: Cli, errors: list[int], port: int = 0) -> Iterator[str]:
    with server_in_thread(native_port=port) as thread:
        server = thread.server
        address = str(server.native_address)
        where = "--host", "127.1.0.1", "--port", "8000", "--ttl", "0"
        assert cli.run("register", "orders", *where, server=address).code == 0
        server.features.traffic.on_counts.append(
            lambda *each: errors.append(sum(row.counts.errors for row in each[2]))
        )
        yield address


def test_lines_are_reported_and_explained_until_the_input_ends(cli: Cli) -> None:
    errors: list[int] = []
    with registry(cli, errors) as address, start(cli, address) as process:
        process.write_line("GET / 200")
        process.wait_for_stderr("Ignored 1 line. The line is not JSON.")
        process.send_signal(signal.SIGTERM)  # The gateway is still finishing its requests.
        for text in (line(500), line(500, age_s=3_600), line(), line(port=1)):
            process.write_line(text)
        result = process.wait()

    assert (result.code, sum(errors)) == (0, 1), result
    assert result.json["lines"] == {"counted": 3, "other": 0, "old": 1, "bad": 1, "dropped": 0}
    assert "127.1.0.1:1 count for no instance of 'orders'" in result.err


def test_reports_resume_after_an_outage_without_its_lines(cli: Cli) -> None:
    errors, port = list[int](), free_port()
    with start(cli, f"127.0.0.1:{port}") as process:
        process.write_line(line(500))
        process.wait_for_stderr("Cannot report")
        with registry(cli, errors, port):

            def is_reported() -> bool:
                process.write_line(line())
                return bool(errors)

            process.expect(is_reported, "a report arrives")
            process.wait_for_stderr("accepts the reports again")
            result = process.wait()

    assert (result.code, sum(errors)) == (0, 0)
    assert result.json["unsent"] >= 1


def test_unusable_connection_string_does_not_close_the_pipe(cli: Cli, tmp_path: Path) -> None:
    with start(cli, f"@{tmp_path}/missing") as process:
        process.wait_for_stderr("Nothing is reported")
        for _ in range(3):
            process.write_line("\n".join([line()] * 100))
        result = process.wait()

    assert result.code != 0
    assert result.json["lines"]["counted"] == result.json["unsent"] == 300


def test_reports_resume_after_an_expired_login(tmp_path: Path) -> None:
    key, issuer = ec.generate_private_key(ec.SECP256R1()), "https://issuer.invalid"
    public = jwt.algorithms.ECAlgorithm.to_jwk(key.public_key(), as_dict=True)
    (tmp_path / "jwks").write_text(json.dumps({"keys": [public | {"kid": "1", "alg": "ES256"}]}))

    def write_jwt(lifetime_s: int) -> None:
        now = int(time.time())
        claims = {
            "iss": issuer,
            "aud": "waypost",
            "sub": "edge",
            "iat": now,
            "exp": now + lifetime_s,
        }
        (tmp_path / "jwt").write_text(sign(claims, key, "ES256", kid="1"))

    def has_warned(text: str, port: int) -> bool:
        process.write_line(line(port=port))
        return text in process.err

    with SecuredCluster(tmp_path) as cluster:
        (tmp_path / "trust.toml").write_text(
            f"""
            [trust.edge]
            issuer = "{issuer}"
            audience = "waypost"
            jwks_file = "{tmp_path}/jwks"
            claims.sub = "edge"
            leeway = "1s"
            lifetime = "10s"
            resolve = ["*"]
            """
        )
        cluster.run("apply", str(tmp_path / "trust.toml"))
        cluster.run("register", "orders", "--host", "127.1.0.1", "--port", "8000", "--ttl", "0")
        write_jwt(8)
        with start(cluster.cli, f"jwt:{tmp_path}/jwt@{cluster.shop.partition('@')[2]}") as process:
            process.expect(lambda: has_warned("Cannot report", 8000), "the login expires")
            write_jwt(600)
            process.expect(lambda: has_warned("count for no instance", 1), "a node responds again")
            result = process.wait()

    assert result.code == 0
    assert "The JWT has expired" in result.err
