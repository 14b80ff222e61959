"""An installed node keeps the URL of its notifications, and keeps it private."""

from pathlib import Path

import pytest

from tests.support.systemd_machines import booted
from tests.support.waiting import poll_until

pytestmark = [pytest.mark.timeout(400), pytest.mark.outside_gate("It boots a machine.")]

CHAT = """
from http.server import BaseHTTPRequestHandler, HTTPServer

class Chat(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["content-length"]))
        self.send_response(200 if self.path == "/hush" else 404)
        self.end_headers()

HTTPServer(("127.0.0.1", 7999), Chat).serve_forever()
"""
MAIN_PID = "systemctl show -P MainPID waypost"


def test_url_is_kept_and_can_change_without_a_restart(tmp_path: Path) -> None:
    with booted(tmp_path, ["m1"]) as (m1,):
        options = f"--host {m1.address} --notify-url-file /root/url"
        first = m1.attempt(f"waypost serve --install {options}")
        assert (first.code, "cannot be read" in first.out + first.err) == (4, True), first
        assert "NotificationsFailing" in m1.attempt("waypost status --json").out
        process = m1.run(MAIN_PID)

        m1.write("/srv/chat/chat.py", CHAT)
        m1.run(f"systemd-run --unit chat $(readlink /proc/{process}/exe) /srv/chat/chat.py")
        m1.run("umask 077; echo http://127.0.0.1:7999/hush >/root/url")
        m1.run("waypost serve --install --notify-url-file /root/url && rm /root/url")
        m1.run("waypost serve --install")

        poll_until(lambda: "7999" in m1.run("ss --listening --tcp --numeric"))
        m1.run("waypost doctor --notify")
        assert m1.run(MAIN_PID) == process
        assert m1.run("stat -c '%a %U %G' /etc/waypost/notify-url") == "640 root waypost"
        assert "hush" not in m1.run("journalctl -u waypost; cat /etc/waypost/waypost.toml")

        m1.run("waypost serve --install --notify-url-file '' && test ! -e /etc/waypost/notify-url")
