"""Deploy Debian's Redmine, which writes to its own folder, without changing its code."""

from pathlib import Path

import pytest

from tests.support.systemd_machines import PYTHON, Machine, booted
from tests.support.waiting import poll_until

pytestmark = [
    pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes."),
    pytest.mark.timeout(900),
    pytest.mark.skipif(
        not Path("/usr/share/redmine").exists(),
        reason="needs Redmine (apt-get install redmine-sqlite redmine puma)",
    ),
]

PATHS = """
volumes = ["instances/default/files", "sqlite"]
temporary = [
    "db", "tmp", "instances/default/tmp", "instances/default/log", "instances/default/public"
]
env = { RAILS_ENV = "production", SECRET_KEY_BASE = "$SECRET" }
"""
SERVICES = f"""
source = "redmine"

[jobs.migrate]
command = "ruby bin/rake db:migrate"
{PATHS}
[services.web]
rollout = {{ automatic = false }}

[services.web.run]
command = "ruby bin/rails server -u puma -b 127.0.0.1 -p $PORT"
check = "http=/login"
after = ["migrate"]
{PATHS}
[workers.reader]
command = "ruby bin/rails runner reader.rb"
after = ["migrate"]
{PATHS}
"""
FILES = {
    "services.toml": SERVICES,
    ".env": "SECRET=only-for-this-test\n",
    "Gemfile.local": 'gem "sqlite3"\ngem "puma"\n',
    "instances/default/config/database.yml": (
        "production: {adapter: sqlite3, database: sqlite/redmine.db, timeout: 10000}\n"
    ),
    "reader.rb": """
$stdout.sync = true
Setting.rest_api_enabled = "1"
User.where(login: "admin").update_all(must_change_passwd: false)
puts "ready"
loop do
  Attachment.uncached do
    Attachment.find_each { |file| puts "#{Rails.root.basename} #{File.read(file.diskfile)}" }
  end
  sleep 1
end
""",
}
REQUEST = """
import sys, urllib.request
headers = {"Authorization": "Basic YWRtaW46YWRtaW4=", "Content-Type": "application/octet-stream"}
body = sys.argv[2].encode() or None
print(urllib.request.urlopen(urllib.request.Request(sys.argv[1], body, headers)).read().decode())
"""


def deploy(machine: Machine, folder: str) -> None:
    # The links lead to the configuration and the state of Debian's own instance.
    machine.run(f"cp -a /usr/share/redmine {folder}")
    machine.run(f"cd {folder}; rm instances Gemfile.lock config/database.yml")
    for name, text in FILES.items():
        machine.write(f"{folder}/{name}", text)
    machine.run(f"cd {folder}; bundle install --local --quiet")

    with machine.start(f"waypost deploy --timeout 5m {folder} 2>&1") as command:
        result = command.wait(400)
    print(result.out)
    assert result.code == 0, result.out


def request(machine: Machine, path: str, body: str = "") -> str:
    port = machine.run("grep -hoP 'Environment=PORT=\\K.*' /etc/systemd/system/redmine-web@*")
    return machine.run(f"{PYTHON} -I /srv/request.py 'http://127.0.0.1:{port}{path}' '{body}'")


def await_line(machine: Machine, line: str) -> None:
    def log() -> list[str]:
        return machine.run("journalctl -t redmine-reader -o cat").splitlines()

    poll_until(lambda: line in log(), log, timeout_s=120)


def test_upload_survives_a_release_and_a_worker_reads_it(tmp_path: Path) -> None:
    with booted(tmp_path, ["m1"]) as (m1,):
        m1.run(f"waypost serve --install --host {m1.address}")
        m1.write("/srv/request.py", REQUEST)

        deploy(m1, "/srv/r1")
        await_line(m1, "ready")
        request(m1, "/uploads.json?filename=note.txt", "an upload")
        await_line(m1, "r1 an upload")

        deploy(m1, "/srv/r2")
        assert request(m1, "/attachments/download/1.json") == "an upload"
        await_line(m1, "r2 an upload")
