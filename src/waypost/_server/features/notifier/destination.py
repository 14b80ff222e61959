"""Read the URL of ``--notify-url-file``, and deliver messages to it.

The URL is a secret. No text of this module contains it, a response, or even the file's name, which
a user may have confused with the URL.
"""

import asyncio
import re
import stat
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import msgspec

from waypost._base.user_files import read_user_file
from waypost._client.probes.dialing import PlainDialer
from waypost._client.probes.probe import Probes
from waypost._server.features.notifier import apprise_process
from waypost._server.transport.webhooks import describe_failure, post_json

# How long Apprise may take to start and to deliver. Email needs many round trips.
APPRISE_TIMEOUT_S: Final = 30

_URL: Final = re.compile(r"[a-zA-Z][a-zA-Z0-9+.-]*://.+")
_FILE: Final = "The file of --notify-url-file"
_UNKNOWN_URL: Final = f"{_FILE} has a URL that Apprise does not accept. See Apprise's docs."
_BLOCKED: Final = "The URL leads to a link-local or metadata address, which is always blocked."
_APPRISE_FAILURES: Final = {
    0: "",
    apprise_process.UNKNOWN_URL: _UNKNOWN_URL,
    apprise_process.BLOCKED: _BLOCKED,
    apprise_process.UNDELIVERED: "Apprise could not deliver it. To see why, run 'apprise -vv -b "
    "test URL' on the node's machine.",
}


class Destination:
    def __init__(self, file: Path) -> None:
        self._file = file
        self._probes = Probes(PlainDialer())  # It ignores --check-allow.
        self._url = ""
        self._accepted: dict[str, bool] = {}  # Apprise's verdict on the latest URL.

        self.fault = ""  # The problem of the file and its fix, or "".

    @property
    def is_usable(self) -> bool:
        return bool(self._url)

    async def reload(self) -> bool:
        """Read the file again, and return True if the URL has changed."""
        try:
            url = await asyncio.to_thread(_read, self._file)
        except OSError as error:
            url = ""
            fault = (
                f"{_FILE} cannot be read ({error.strerror}). Save the URL there, and let the "
                "node's user read it."
            )
        else:
            fault = await self._fault_of(url)

        before = self._url
        self._url = "" if fault else url
        self.fault = fault
        return self._url != before

    async def _fault_of(self, url: str) -> str:
        if not _URL.fullmatch(url):
            return f"{_FILE} has no valid URL. Save one URL there, and nothing else."
        if _is_http(url):
            return "" if _is_valid_http(url) else f"{_FILE} has a malformed URL. Correct it."

        if find_spec("apprise") is None:
            return (
                f"{_FILE} has a URL that needs Apprise. Run pip install './waypost[notify]', where "
                "./waypost is your clone of the repository."
            )
        if url not in self._accepted:
            self._accepted = {url: await _run_apprise(url, "") != apprise_process.UNKNOWN_URL}
        return "" if self._accepted[url] else _UNKNOWN_URL

    async def send(self, text: str) -> str:
        """Deliver a message. Return "", or else the reason for the failure."""
        url = self._url
        if not url:
            return self.fault

        if _is_http(url):
            # Google Chat refuses a body with any other field.
            result = await post_json(self._probes, url, "", msgspec.json.encode({"text": text}))
            return _BLOCKED if result.is_forbidden else describe_failure(result)

        code = await _run_apprise(url, text)
        if code is None:
            return f"Apprise did not start, or did not finish within {APPRISE_TIMEOUT_S} s."
        return _APPRISE_FAILURES.get(code, f"Apprise exited with code {code}. Install it again.")


def _read(file: Path) -> str:
    if not stat.S_ISREG(file.stat().st_mode):  # A pipe would block, and can be read only once.
        raise OSError(0, "it is not a regular file")
    return read_user_file(file).strip()


def _is_http(url: str) -> bool:
    return url.lower().startswith(("http://", "https://"))


def _is_valid_http(url: str) -> bool:
    try:
        parts = urlsplit(url)
        return bool(parts.hostname) and parts.port != 0 and len(url.split()) == 1
    except ValueError:
        return False


async def _run_apprise(url: str, text: str) -> int | None:
    """Return the exit code of ``apprise_process``, or None if it has not run to its end."""
    try:
        # The loop's own function would fork, which stalls a large node.
        process = subprocess.Popen(  # noqa: ASYNC220
            [sys.executable, "-P", "-m", apprise_process.__name__],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
    except OSError:
        return None

    def finish() -> int | None:
        with process:
            try:
                process.communicate(msgspec.json.encode((url, text)), APPRISE_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.kill()
                return None
        return process.returncode

    try:
        return await asyncio.to_thread(finish)
    finally:
        process.kill()  # If the node stops, this ends the thread.
