"""Tests for recovering a three-node cluster from one or two surviving members."""

import asyncio
import json
import shutil
import time
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

import waypost
from tests.support.ports import free_ports
from tests.system.cli.programs import Running, Terminal, World, eventually
from waypost._server.cluster.inspection import inspect_directory

NAMES = ("a", "b", "c")


class Trio:
    """Three machines of one ``--cluster`` line."""

    def __init__(self, world: World, directory: Path) -> None:
        self.world = world
        self.directory = directory
        ports = free_ports(len(NAMES))
        self.addresses = {n: f"127.0.0.1:{p}" for n, p in zip(NAMES, ports, strict=True)}

    def data(self, name: str) -> str:
        return str(self.directory / name)

    @contextmanager
    def serving(self, *names: str) -> Iterator[dict[str, Running]]:
        """Run some of them; they are killed at the end of the block."""
        line = ",".join(f"{name}={at}" for name, at in self.addresses.items())
        with ExitStack() as stack:
            running: dict[str, Running] = {}
            for name in names:
                port = self.addresses[name].rpartition(":")[2]
                arguments = ["serve", "--name", name, "--data-dir", self.data(name)]
                arguments += [
                    "--port",
                    port,
                    "--http-port",
                    "0",
                    "--dns-port",
                    "0",
                    "--cluster",
                    line,
                ]
                running[name] = stack.enter_context(self.world.running(*arguments))
            for each in running.values():
                each.ready = each.line()
            yield running
            for each in running.values():
                each.process.kill()

    def wait_until_all_hold_all(self) -> None:
        """A majority acknowledges; the third member may hold it a moment later."""

        def is_so() -> bool:
            result = [inspect_directory(self.directory / name).directory for name in NAMES]
            return len({each.last for each in result}) == 1

        eventually(is_so, "for every member to hold the whole log")

    def recover(self, *names: str, agreed: bool = True) -> Any:
        flag = ["--accept-data-loss"] if agreed else []
        return self.world.run("cluster", "recover", *map(self.data, names), *flag, "--json")


@pytest.fixture(scope="module")
def killed(tmp_path_factory: pytest.TempPathFactory) -> Trio:
    """Three members that were killed with six instances registered."""
    directory = tmp_path_factory.mktemp("trio")
    trio = Trio(World(directory), directory)
    with trio.serving(*NAMES):
        register(trio, 6)
        trio.wait_until_all_hold_all()

        def has_stored_the_commit() -> bool:
            contents = inspect_directory(directory / "a").directory.contents
            return contents is not None and contents.instances == 6

        eventually(has_stored_the_commit, "for node a to record that the log is committed")
    return trio


@pytest.fixture
def trio(world: World, tmp_path: Path, killed: Trio) -> Trio:
    """The same three, for one test."""
    for name in NAMES:
        shutil.copytree(killed.data(name), tmp_path / name)
    trio = Trio(world, tmp_path)
    trio.addresses = dict(killed.addresses)
    return trio


def register(trio: Trio, count: int) -> None:
    async def run() -> None:
        address = ",".join(trio.addresses.values())
        async with waypost.connect(address, timeout=20, cache_dir=None) as registry:
            for n in range(count):
                await registry.register("web", id=f"w{n}", host="127.1.0.1", port=80, ttl=0)

    asyncio.run(run())


def status(running: Running) -> dict[str, Any]:
    with urllib.request.urlopen(f"http://{running.ready['http']}/api/v1/status") as response:
        return dict(json.loads(response.read()))


def led(running: Running) -> dict[str, Any]:
    """Its status once it has a leader."""
    until = time.monotonic() + 15
    while not (result := status(running))["leader"]:
        assert time.monotonic() < until, result
        time.sleep(0.05)
    return result


def test_a_single_survivor_goes_on_with_all_that_it_holds_and_takes_writes(trio: Trio) -> None:
    done = trio.recover("b")

    assert done.code == 0
    assert (done.json["written"], done.json["needed"]) == (True, True)
    assert done.json["members"] == ["b"]
    with trio.serving("b") as running:
        result = led(running["b"])
        assert (result["leader"], result["epoch"]) == ("b", done.json["epoch"])
        assert result["cluster"] == done.json["lineage"]  # so that clients forget what they saw
        assert status(running["b"])["instances"] == 6
        register(trio, 7)
        assert status(running["b"])["instances"] == 7


def contents(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_without_an_agreement_nothing_is_written(trio: Trio) -> None:
    before = contents(trio.directory / "b")

    done = trio.recover("b", agreed=False)

    assert done.code == 5
    assert done.json["written"] is False
    assert any("will be lost" in each for each in done.json["warnings"])
    assert contents(trio.directory / "b") == before


def test_the_freshest_of_two_survivors_leads_the_way_and_who_is_behind_stays_out(
    trio: Trio,
) -> None:
    old = trio.directory / "old"
    shutil.copytree(trio.data("c"), old)
    with trio.serving(*NAMES):
        register(trio, 9)
        trio.wait_until_all_hold_all()
    shutil.rmtree(trio.data("c"))
    old.rename(trio.data("c"))

    done = trio.recover("b", "c")

    result = {each["node"]: each for each in done.json["directories"]}
    assert (result["b"]["member"], result["c"]["member"]) == (True, False)
    assert "--join" in result["c"]["why"]
    with trio.serving("b") as running:
        led(running["b"])
        assert status(running["b"])["instances"] == 9


def test_a_survivor_of_the_old_history_is_not_taken_into_the_new_one(trio: Trio) -> None:
    trio.recover("b")

    with trio.serving(*NAMES) as running:
        assert led(running["b"])["members"] == ["b"]
        assert led(running["a"])["leader"] in ("a", "c")  # a majority of the old history
        trio.addresses = {"b": trio.addresses["b"]}
        register(trio, 8)
        result = {name: status(each) for name, each in running.items()}
    assert result["b"]["instances"] == 8
    assert result["a"]["instances"] == result["c"]["instances"] == 6


def test_a_directory_in_use_and_one_of_another_cluster_are_refused(
    trio: Trio, world: World, tmp_path: Path
) -> None:
    other = tmp_path / "other"
    with world.serving("--data-dir", str(other)) as registry:
        in_use = world.run("cluster", "recover", str(other), "--accept-data-loss")
        registry.stop()

    mixed = world.run("cluster", "recover", trio.data("a"), str(other), "--accept-data-loss")

    assert (in_use.code, mixed.code) == (64, 64)
    assert "Stop every node" in in_use.err
    assert "clusters" in mixed.err


def test_two_thirds_are_told_that_they_need_no_recovery(trio: Trio) -> None:
    done = trio.recover("a", "b", agreed=False)

    assert done.json["needed"] is False
    assert any("when you start them" in each for each in done.json["warnings"])


@pytest.mark.parametrize(("typed", "code"), [("n", 5), ("y", 0)])
def test_people_see_what_each_holds_and_are_asked(trio: Trio, typed: str, code: int) -> None:
    def respond(terminal: Terminal) -> None:
        terminal.wait_for("Recover the cluster")
        terminal.type(f"{typed}\n")

    shown = trio.world.on_a_terminal("cluster", "recover", trio.data("a"), then=respond)

    assert shown.code == code
    assert "6 instances" in " ".join(shown.out.split())
    assert ("Nothing was changed" in shown.out) == (code != 0)


def test_an_unreachable_cluster_stays_so_until_it_is_recovered(trio: Trio) -> None:
    with trio.serving("b") as running:
        running["b"].wait_for_error("no quorum")
        assert running["b"].process.poll() is None, "it waits for the others"
