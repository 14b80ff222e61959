"""Drives Debian's Firefox with WebDriver BiDi (https://w3c.github.io/webdriver-bidi/).

Playwright 1.66 needs its own build of Firefox, or commands that Firefox 153 does not have.
"""

import itertools
import json
import re
import shutil
from base64 import b64decode
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from websockets.sync.client import ClientConnection, connect

from tests.support.processes import Process
from tests.support.waiting import TIMEOUT_S

ENTER = "\ue007"


class Tab:
    """The only tab of a browser, which accepts every certificate."""

    def __init__(self, connection: ClientConnection) -> None:
        self._connection = connection
        self._ids = itertools.count()
        self._errors: list[str] = []

        self._send("session.new", capabilities={"alwaysMatch": {"acceptInsecureCerts": True}})
        self._send("session.subscribe", events=["log.entryAdded"])
        self._context = self._send("browsingContext.create", type="tab")["context"]

    def open(self, url: str) -> None:
        """Load a new document, even if only the URL's fragment differs from the current one."""
        for step in "about:blank", url:
            self._send("browsingContext.navigate", context=self._context, url=step, wait="complete")

    def evaluate(self, expression: str) -> Any:
        """Return the value of a JavaScript expression, which must fit into JSON."""
        response = self._send(
            "script.evaluate",
            expression=f"JSON.stringify(({expression}) ?? null)",
            target={"context": self._context},
            awaitPromise=False,
        )
        assert response["type"] == "success", response["exceptionDetails"]["text"]
        return json.loads(response["result"]["value"])

    def type(self, text: str) -> None:
        """Send keystrokes to the element that has the focus."""
        strokes = [{"type": move, "value": key} for key in text for move in ("keyDown", "keyUp")]
        keyboard = {"type": "key", "id": "keyboard", "actions": strokes}
        self._send("input.performActions", context=self._context, actions=[keyboard])

    def resize(self, width: int) -> None:
        viewport = {"width": width, "height": 800}
        self._send("browsingContext.setViewport", context=self._context, viewport=viewport)

    def screenshot(self, path: Path) -> None:
        image = self._send(
            "browsingContext.captureScreenshot", context=self._context, origin="document"
        )
        path.write_bytes(b64decode(image["data"]))

    def take_errors(self) -> list[str]:
        """Return the script errors, logged errors and policy violations since the last call."""
        self.evaluate("null")  # The pending events arrive before this response.
        errors, self._errors = self._errors, []
        return errors

    def _send(self, method: str, **params: object) -> Any:
        self._connection.send(
            json.dumps({"id": next(self._ids), "method": method, "params": params})
        )
        while (message := json.loads(self._connection.recv(TIMEOUT_S)))["type"] == "event":
            if message["params"]["level"] == "error":
                self._errors.append(message["params"]["text"])
        assert message["type"] == "success", message
        return message["result"]


@contextmanager
def firefox(profile: Path, language: str) -> Iterator[Tab]:
    """Start Firefox. Call this in a private network, where it cannot reach Mozilla's services."""
    program = shutil.which("firefox-esr")
    assert program, "Firefox is not installed: apt-get install firefox-esr"
    (profile / "user.js").write_text(f'user_pref("intl.accept_languages", "{language}");\n')

    command = [program, "--headless", "--profile", profile, "--remote-debugging-port", "0"]
    with Process(command, own_group=True) as process:
        address = process.expect(lambda: re.search(r"(ws://\S+)\s", process.err), "it listens")[1]
        with connect(
            f"{address}/session",
            proxy=None,
            max_size=None,
            ping_interval=None,
            open_timeout=TIMEOUT_S,
        ) as connection:
            yield Tab(connection)
