"""The owner's view of a program, from the messages of its observers."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import ExitStack, closing
from typing import Any, NamedTuple

import pytest

from tests.support.waiting import wait_until
from waypost._base.os.tasks import cancel_and_wait
from waypost._client.lifecycle import channel, observed
from waypost._client.lifecycle.messages import Phase, Report, State
from waypost._client.lifecycle.observed import ObservedServer
from waypost._client.lifecycle.observer import Link
from waypost._client.lifecycle.settings import InstanceSettings
from waypost._client.lifecycle.sockets import Listening
from waypost.model import LoadReport


class Program(NamedTuple):
    server: ObservedServer
    address: channel.ChannelAddress
    links: ExitStack

    def connect(self, port: int, phase: Phase = "serving", **options: Any) -> Link:
        link = self.links.enter_context(closing(Link(self.address)))
        link.send(
            State(
                os.getpid(),
                InstanceSettings("orders", options, {}),
                phase,
                "",
                (Listening("", port),),
            )
        )
        return link

    async def add(self, port: int, phase: Phase = "serving", **options: Any) -> Link:
        count, link = len(self.server.workers), self.connect(port, phase, **options)
        await wait_until(lambda: len(self.server.workers) > count, "the worker is known")
        return link

    async def remove(self, link: Link) -> None:
        count = len(self.server.workers)
        link.end()
        await wait_until(lambda: len(self.server.workers) < count, "the worker is gone")


@pytest.fixture
async def program() -> AsyncIterator[Program]:
    listener, address = channel.listen()
    server = ObservedServer(InstanceSettings("orders", {}, {}), listener, address.secret)
    task = asyncio.create_task(server.watch())
    with ExitStack() as links:
        yield Program(server, address, links)
        await cancel_and_wait(task)


async def test_connection_without_the_secret_is_closed(program: Program) -> None:
    link = program._replace(address=program.address._replace(secret="guess")).connect(8000)

    assert await asyncio.to_thread(next, link.polls(), None) is None
    assert program.server.listening is None


async def test_other_user_is_refused_despite_the_secret(
    program: Program, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(observed, "foreign_peer", lambda _: os.getppid())

    assert await asyncio.to_thread(next, program.connect(8000).polls(), None) is None
    assert program.server.listening is None


async def test_worker_of_another_user_cannot_choose_the_registry(
    program: Program, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(observed, "foreign_peer", lambda _: os.getpid())
    await program.add(8000, registry="@/root/token", version="2")

    assert program.server.settings.options == {"version": "2"}


async def test_helper_does_not_replace_a_server_that_starts_or_restarts(program: Program) -> None:
    announcement = await program.add(8000, "starting")
    await program.add(9100)
    assert not program.server.selected

    await program.remove(await program.add(8000))
    await program.remove(announcement)
    assert program.server.listening == Listening("", 8000)


async def test_server_is_unable_during_a_crash_loop(
    program: Program, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(observed, "REPLACEMENT_S", 0)
    monkeypatch.setattr(observed, "SETTLE_S", 1000)
    await program.remove(await program.add(8000))
    await wait_until(lambda: program.server.why_unable, "the server is unable")
    worker = await program.add(8000)
    assert program.server.why_unable

    worker.send(Report(LoadReport("", "", completed=1)))
    await wait_until(lambda: not program.server.why_unable, "the server is able")


@pytest.mark.parametrize(
    ("cpu_times", "is_frozen"),
    [((1, 1), True), ((1, 2), False), (range(100), True)],
    ids=["stopped", "busy", "busy for minutes"],
)
async def test_silent_worker_is_frozen_unless_it_computes(
    program: Program, monkeypatch: pytest.MonkeyPatch, cpu_times: Any, is_frozen: bool
) -> None:
    await program.add(8000)
    for time in cpu_times:
        monkeypatch.setattr(observed, "cpu_time", lambda _, time=time: time)
        program.server.workers[0].check(2.5)
    assert program.server.is_frozen == is_frozen

    await program.add(8000)
    assert not program.server.is_frozen
