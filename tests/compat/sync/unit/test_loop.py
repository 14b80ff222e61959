"""Tests for the sync loop, with fake backends."""

import asyncio

import pytest

from waypost._compat.nacos.instances import Host, instance_of
from waypost._compat.nacos.names import read_name
from waypost._compat.sync.backend import SingleWrites, open_backend
from waypost._compat.sync.entries import BackendEntry, copy_of
from waypost._compat.sync.location import parse_location
from waypost._compat.sync.loop import Sync
from waypost.model import Instance


class LossyBackend(SingleWrites):
    """A backend that fails its first write and discards the later ones."""

    lag_s = 0.1

    def __init__(self, url: str, *entries: BackendEntry) -> None:
        super().__init__(parse_location(url))
        self.entries, self.writes, self.wrote_three_times = entries, 0, asyncio.Event()

    async def follow(self) -> None:
        self.show_all(self.entries)
        await asyncio.Event().wait()

    def stored(self, copy: BackendEntry) -> BackendEntry:
        return copy

    async def put(self, copy: BackendEntry) -> None:
        self.writes += 1
        if self.writes == 1:
            raise ConnectionError
        if self.writes == 3:
            self.wrote_three_times.set()

    async def delete(self, entry: BackendEntry) -> None:
        raise AssertionError


async def test_sync_continues_after_a_failed_write() -> None:
    source = LossyBackend("consul://a", BackendEntry("i", Instance("s", "i", "h", 80)))
    target = LossyBackend("consul://b")
    running = asyncio.create_task(Sync(source, target, both_ways=False, hold_s=0).run())
    await target.wrote_three_times.wait()
    running.cancel()


async def test_sync_stops_if_canceled_while_a_write_fails() -> None:
    is_writing = asyncio.Event()

    class Target(LossyBackend):
        async def put(self, copy: BackendEntry) -> None:
            is_writing.set()
            try:
                await asyncio.Event().wait()
            finally:
                raise ConnectionError

    source = LossyBackend("consul://a", BackendEntry("i", Instance("s", "i", "h", 80)))
    target = Target("consul://b")
    running = asyncio.create_task(Sync(source, target, both_ways=False, hold_s=0).run())
    await is_writing.wait()

    running.cancel()

    await asyncio.wait([running])
    assert running.cancelled()


@pytest.mark.slow
async def test_comparing_a_large_registry_yields_to_the_event_loop() -> None:
    iterations, active_iterations = 0, set[int]()

    class Target(LossyBackend):
        def stored(self, copy: BackendEntry) -> BackendEntry:
            active_iterations.add(iterations)
            return copy

    entries = [BackendEntry("i", Instance(f"s{n}", "i", "h", 80)) for n in range(5_000)]
    source, target = LossyBackend("consul://a", *entries), Target("consul://b")
    running = asyncio.create_task(Sync(source, target, both_ways=False, hold_s=0).run())
    while not target.writes:
        await asyncio.sleep(0)
        iterations += 1
    running.cancel()
    assert len(active_iterations) > 2


@pytest.mark.parametrize(
    ("pattern", "count"),
    [("providers:com.acme.Users:1.0:", 1), ("*com.acme*", 1), ("providers-*", 1), ("other", 0)],
)
async def test_pattern_matches_dubbo_names_or_logs_a_warning(
    pattern: str, count: int, caplog: pytest.LogCaptureFixture
) -> None:
    name = read_name(None, None, "providers:com.acme.Users:1.0:")
    entry = BackendEntry("i", instance_of(name, Host("h", 80), name.hashed))
    backends = LossyBackend("zookeeper://a", entry), LossyBackend("consul://b")

    steps = await Sync(*backends, both_ways=False, hold_s=0, services=[pattern]).differences()

    assert len(steps) == count
    assert ("matches no service" in caplog.text) == (count == 0)


@pytest.mark.parametrize("is_reversed", [False, True])
async def test_abandoned_copies_are_logged(
    is_reversed: bool, caplog: pytest.LogCaptureFixture
) -> None:
    copy = copy_of(BackendEntry("i", Instance("users", "i", "h", 80)), "a", "")
    backends = [LossyBackend("consul://a?name=a"), LossyBackend("consul://b", copy)]
    if is_reversed:
        backends.reverse()
    sync = Sync(*backends, both_ways=False, hold_s=0, services=[] if is_reversed else ["web"])

    await run_until_ready(sync)

    assert "copies from a that this sync does not update: users." in caplog.text


async def run_until_ready(sync: Sync) -> None:
    is_ready = asyncio.Event()
    sync.on_ready = lambda _source, _target: is_ready.set()
    running = asyncio.create_task(sync.run())
    await is_ready.wait()
    running.cancel()


def unusable(service: str) -> BackendEntry:
    return BackendEntry("i", Instance(service, "i", "h", 80), problem=f"Fix {service}.")


async def test_every_skipped_service_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    names = [f"s{number:02}" for number in range(15)]
    source = LossyBackend("consul://a", *map(unusable, [*names, "other"]))
    sync = Sync(source, LossyBackend("consul://b"), both_ways=False, hold_s=0, services=["s*"])

    await run_until_ready(sync)

    assert [name for name in names if caplog.text.count(f"Fix {name}.") != 1] == []
    assert "s09, s10 and 4 more." in caplog.text
    assert "other" not in caplog.text
    assert "now in sync" not in caplog.text


async def test_copies_are_held_if_most_instances_become_unusable() -> None:
    entries = [unusable("a"), unusable("b")]
    source = LossyBackend("consul://a?name=a", *entries)
    target = LossyBackend("consul://b", *(copy_of(each, "a", "") for each in entries))

    steps = await Sync(source, target, both_ways=False, hold_s=300).differences()

    assert sorted(step.action for _, step in steps) == ["hold", "hold", "skip", "skip"]


@pytest.mark.parametrize(("host", "actions"), [("h", []), ("elsewhere", ["skip"])])
async def test_original_with_the_key_of_a_copy_is_reported(host: str, actions: list[str]) -> None:
    source = LossyBackend("consul://a?name=a", BackendEntry("i", Instance("s", "i", "h", 80)))
    target = LossyBackend("consul://b", BackendEntry("i@a", Instance("s", "i@a", host, 80)))

    steps = await Sync(source, target, both_ways=False, hold_s=0).differences()

    assert [step.action for _, step in steps] == actions


@pytest.mark.parametrize(
    ("url", "meta", "why"),
    [
        ("nacos://b", {"methods": "x" * 910}, "only in"),
        ("nacos://b", {"methods": "x" * 1_000}, "accepts 1,024"),
        ("consul://b", {"methods": "x" * 512}, "only in"),
        ("consul://b", {"methods": "x" * 513}, "Shorten 'methods'"),
        ("consul://b", {f"k{n}": "x" for n in range(64)}, "accepts 64"),
    ],
)
async def test_preview_applies_the_limits_of_the_target(url: str, meta: dict, why: str) -> None:
    name = read_name(None, None, "shop")
    entry = BackendEntry("i", instance_of(name, Host("h", 80, metadata=meta), name.plain))
    source, target = LossyBackend("waypost://a:8300", entry), LossyBackend(url)
    real = open_backend(parse_location(url))
    target.stored, target.expected_refusal = real.stored, real.expected_refusal

    ((_, step),) = await Sync(source, target, both_ways=False, hold_s=0).differences()

    assert step.action == ("add" if why == "only in" else "skip")
    assert why in step.why
