"""The URL's file, and the delivery of a message."""

import asyncio
import os
import socket
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.waiting import wait_until
from tests.support.webhooks import SECRET, Receiver, hook
from waypost._client.probes import dialing
from waypost._server.features.notifier import destination
from waypost._server.features.notifier.apprise_process import AddressGuard
from waypost._server.features.notifier.destination import Destination

__all__ = ["hook"]

pytestmark = pytest.mark.slow


async def loaded(folder: Path, text: str) -> Destination:
    (folder / "url").write_bytes(text.encode())
    result = Destination(folder / "url")
    await result.reload()
    return result


async def test_webhook_gets_only_text(tmp_path: Path, hook: Receiver) -> None:
    chat = await loaded(tmp_path, f"\N{BYTE ORDER MARK}{hook.url}\r\n")

    assert await chat.send("Grüße") == ""
    assert hook.bodies == [{"text": "Grüße"}]

    hook.status = 404
    assert await chat.send("a") == "The webhook responded with 404."


@pytest.mark.parametrize(
    "text",
    ["", SECRET, f"http://a/{SECRET}\nhttp://b", f"http://a:{SECRET}", f"nothing://{SECRET}"],
)
async def test_wrong_file_is_described_without_its_text(tmp_path: Path, text: str) -> None:
    chat = await loaded(tmp_path, text)

    assert not chat.is_usable
    assert "--notify-url-file" in chat.fault
    assert SECRET not in chat.fault


async def test_pipe_is_refused(tmp_path: Path) -> None:
    if sys.platform == "win32":
        pytest.skip("Windows has no FIFOs.")
    os.mkfifo(tmp_path / "url")
    chat = Destination(tmp_path / "url")
    await chat.reload()

    assert "not a regular file" in chat.fault


async def test_missing_extra_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "apprise", None)

    assert "waypost[notify]" in (await loaded(tmp_path, "json://127.0.0.1")).fault


async def test_apprise_delivers_and_stays_silent(
    tmp_path: Path, hook: Receiver, capfd: pytest.CaptureFixture[str]
) -> None:
    chat = await loaded(tmp_path, hook.url.replace("http", "json"))

    assert await chat.send("Waypost\nIt is down.") == ""
    (body,) = hook.bodies
    assert (body["title"], body["message"]) == ("Waypost", "It is down.")

    hook.status = 500
    assert "could not deliver" in await chat.send("a\nb")
    assert capfd.readouterr() == ("", "")


async def test_stop_ends_a_hanging_apprise(tmp_path: Path, hook: Receiver) -> None:
    has_disconnected = asyncio.Event()

    async def hang(_: object) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            has_disconnected.set()

    hook.before_response = hang
    chat = await loaded(tmp_path, hook.url.replace("http", "json") + "?rto=1000")
    sending = asyncio.create_task(chat.send("a\nb"))
    await hook.wait_for(1)
    sending.cancel()

    await wait_until(has_disconnected.is_set, timeout_s=destination.APPRISE_TIMEOUT_S / 2)
    assert sending.cancelled()


async def test_blocked_address_gets_no_request(
    tmp_path: Path, hook: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    def blocks_all(_: object) -> bool:
        return True

    monkeypatch.setattr(dialing, "is_never_allowed", blocks_all)
    chat = await loaded(tmp_path, hook.url)

    assert "always blocked" in await chat.send("a")
    assert hook.bodies == []


def test_guard_of_apprise_refuses_link_local_addresses() -> None:
    guard = AddressGuard()
    fake_socket = SimpleNamespace(family=socket.AF_INET)

    guard("socket.connect", (fake_socket, ("10.0.0.1", 80)))
    assert not guard.has_refused
    with pytest.raises(PermissionError):
        guard("socket.connect", (fake_socket, ("169.254.1.1", 80)))
