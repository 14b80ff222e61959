"""A rollback brings back a password that no longer works, while the health check passes."""

from pathlib import Path

import pytest

from tests.support.systemd_machines import PYTHON, booted
from tests.support.waiting import poll_until

pytestmark = pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes.")

FILE = f"""
source = "shop"
[services.api.run]
command = "{PYTHON} -I api.py $PORT"
check = "http=/health"
env.PASSWORD = "$PASSWORD"
[services.door.run]
command = "waypost proxy api:$PORT"
port = 8080
version = "1"
calls = ["api"]
"""
API = """
import http.server, os, sys

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        passwords = open("/srv/passwords").read().split()
        works = self.path == "/health" or os.environ["PASSWORD"] in passwords
        self.send_response(200 if works else 500)
        self.send_header("Content-Length", "0")
        self.end_headers()

http.server.ThreadingHTTPServer(("0.0.0.0", int(sys.argv[1])), Handler).serve_forever()
"""
VISITOR = """
import http.client, time

for _ in range(3000):
    connection = http.client.HTTPConnection("127.0.0.1", 8080, timeout=20)
    connection.request("GET", "/")
    print(connection.getresponse().status, flush=True)
    time.sleep(0.1)
"""


@pytest.mark.timeout(300)
def test_rollback_to_an_outdated_password_keeps_the_site_working(tmp_path: Path) -> None:
    with booted(tmp_path, ["m1"]) as (m1,):
        m1.run(f"waypost serve --install --host {m1.address}")
        m1.write("/srv/passwords", "old new")
        for name, password in ("r1", "old"), ("r2", "new"):
            m1.write(f"/srv/shop/{name}/services.toml", FILE)
            m1.write(f"/srv/shop/{name}/api.py", API)
            m1.write(f"/srv/shop/{name}/.env", f"PASSWORD={password}\n")
            m1.run(f"waypost deploy --now /srv/shop/{name}")

        def visits() -> list[str]:
            return m1.run("cat /srv/visits").split()

        def expect_working_site() -> None:
            seen = len(visits())
            poll_until(lambda: len(visits()) >= seen + 20, visits)
            assert set(visits()[seen:]) == {"200"}

        m1.write("/srv/passwords", "new")
        m1.write("/srv/visitor.py", VISITOR)
        m1.write("/srv/visits", "")
        m1.run(f"systemd-run --unit visitor sh -c 'exec {PYTHON} /srv/visitor.py >>/srv/visits'")
        expect_working_site()

        result = m1.attempt("waypost deploy /srv/shop/r1 2>&1")
        print(result.out)
        assert result.code == 5
        assert "calls failed with a server error, against 0 of" in result.out
        expect_working_site()

        m1.write("/srv/passwords", "old new")
        print(m1.run("waypost deploy /srv/shop/r1 2>&1"))
        expect_working_site()
        assert "shop-api@r2" not in m1.run("systemctl list-units --state=active 'shop-api@*'")
