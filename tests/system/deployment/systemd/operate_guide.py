"""The commands of docs/how-to/operate.md, and an application with PostgreSQL to run them on."""

import re
from pathlib import Path
from typing import Final

from tests.support.pages import Page
from tests.support.systemd_machines import PYTHON, Machine
from tests.system.deployment.systemd.shop import PROGRAM

GUIDE: Final = Page("operate.md")
DATABASES: Final = Page("databases.md")
POSTGRES: Final = max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)
URL: Final = "postgresql://postgres:$POSTGRES_PASSWORD@db.waypost/postgres"
CALLERS: Final = f"""
[services.api]
mtls = "enforced"
rollout = {{ steps = [50], hold = "3s" }}

[services.api.run]
command = "{PYTHON} -I api.py"
env = {{ GREETING = "$GREETING" }}
upstreams = {{ DB = "{URL}" }}
replicas = "${{API_REPLICAS:-1}}"
machines = ["m2"]

[services.gateway.run]
command = "{PYTHON} -I {PROGRAM} gateway"
port = 80
upstreams = {{ NEXT = "http://api.waypost" }}
version = "1"
machines = ["m2"]
"""
API: Final = f"""
import os, subprocess
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        insert = ["{POSTGRES}/psql", os.environ["DB"], "-qc", "INSERT INTO orders DEFAULT VALUES"]
        self.send_response(500 if subprocess.run(insert).returncode else 200)
        self.end_headers()
        self.wfile.write(os.environ["GREETING"].encode())

ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""


def block(page: Page, heading: str, language: str) -> str:
    return re.findall(rf"(?s)```{language}\n(.*?)```", page.section(heading))[0]


def inline(start: str) -> str:
    """Return the code in the guide's text that begins with some words."""
    return re.findall(rf"`({re.escape(start)}.*?)`", GUIDE.text)[0]


def psql(login: str, statements: str) -> str:
    """Return the command that runs some statements on the database's machine."""
    port = "$(sed -n 4p /var/lib/shop-db/data/postmaster.pid)"
    return f'{POSTGRES}/psql postgresql://{login}@127.0.0.1:{port}/postgres -Atc "{statements}"'


def pids(machine: Machine, program: str) -> set[str]:
    return set(machine.run(f"systemctl show -p MainPID --value 'shop-{program}@*'").split())
