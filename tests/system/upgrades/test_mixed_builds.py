"""The previous release's nodes work beside this build, and so do the clients of earlier ones."""

from pathlib import Path

import pytest

from tests.support import releases
from tests.support.waiting import poll_until
from tests.system.upgrades.registries import NEW, Registry, losses
from waypost._base.protocol.versions import NEWEST, V2

previous_release = pytest.mark.parametrize("release", [releases.PREVIOUS], ids=releases.short)

LONE_INSTANCE = {"host": "127.1.0.2", "port": 7100, "ttl": 0}
READING_COMMANDS = (
    "resolve shop",
    "describe shop",
    "describe shop-canary",
    "rollout status shop-canary",
    "list services",
    "list rollouts",
    "list overrides",
    "list splits",
    "list identities",
    "history",
    "export",
    "diff shop.toml",
    "ps",
    "whoami",
    "status",
    "cluster status",
)


@previous_release
def test_cluster_is_upgraded_and_rolled_back_node_by_node(tmp_path: Path, release: str) -> None:
    with Registry(tmp_path, "abc").start(a=release, b=release, c=release) as registry:
        version = registry.status()["cluster_version"]
        registry.start(a=NEW).wait_for_contact()
        poll_until(lambda: registry.run(NEW, "cluster transfer a").code == 0, "the new node leads")

        registry.fill(NEW, "shop")
        registry.request("services/lone/instances/i-1", "PUT", LONE_INSTANCE)
        registry.succeed(NEW, "drain --host 127.1.0.2")

        for name in "bc":
            registry.request("services/shop?consistency=linearizable", node=name)
            old_contents = registry.contents("shop", node=name)
            assert losses(old_contents, registry.contents("shop")) == []

        if version < NEWEST:
            for name in "ab":
                refused = registry.run(NEW, "cluster upgrade", node=name)
                assert refused.code != 0
                assert "Upgrade Waypost" in refused.err

        before = registry.contents("shop", node="b")
        registry.start(a=release).wait_for_contact()
        assert losses(before, registry.contents("shop")) == []
        assert registry.status()["cluster_version"] == version


@previous_release
def test_mixed_cluster_replaces_a_paused_leader_and_is_upgraded(
    tmp_path: Path, release: str
) -> None:
    with Registry(tmp_path, "abc").start(a=release, b=NEW, c=NEW) as registry:
        registry.wait_for_contact()
        poll_until(lambda: registry.run(NEW, "cluster transfer c").code == 0, "c leads")

        registry.nodes["c"].process.pause()
        poll_until(lambda: registry.status()["leader"] in ("a", "b"), "c is replaced")
        registry.request("services/lone/instances/i-1", "PUT", LONE_INSTANCE)
        registry.nodes["c"].process.resume()

        registry.start(a=NEW).wait_for_contact()
        assert registry.succeed(NEW, "cluster upgrade").json == {"cluster_version": NEWEST}
        for name in "abc":
            found = registry.request("services/lone?consistency=linearizable", node=name)
            assert len(found["instances"]) == 1


@pytest.mark.parametrize("old_node", "ac")
@previous_release
def test_new_cluster_of_mixed_builds_keeps_its_old_node(
    tmp_path: Path, release: str, old_node: str
) -> None:
    builds = dict.fromkeys("abc", NEW) | {old_node: release}
    with Registry(tmp_path, "abc").start(**builds) as registry:
        registry.request("services/shop/instances/i-1", "PUT", LONE_INSTANCE, node="b")

        found = registry.request("services/shop?consistency=linearizable", node=old_node)
        assert len(found["instances"]) == 1
        assert registry.status("b")["cluster_version"] == releases.cluster_version(release)


@previous_release
def test_new_node_joins_a_release_without_raising_its_version(tmp_path: Path, release: str) -> None:
    with Registry(tmp_path).start(a=release) as registry:
        version = registry.status()["cluster_version"]
        registry.add("b", "--join", registry.nodes["a"].address)

        registry.start(b=NEW).wait_for_contact()

        poll_until(lambda: registry.status()["members"] == ["a", "b"], "b is a member")
        assert registry.status("b")["cluster_version"] == version


@pytest.mark.parametrize("release", releases.CLIENTS, ids=releases.short)
def test_released_commands_work_with_a_node_of_the_newest_version(
    tmp_path: Path, release: str
) -> None:
    with Registry(tmp_path).start(a=NEW) as registry:
        registry.fill(NEW, "shop")
        registry.fill(release, "other")
        assert registry.status()["cluster_version"] == NEWEST

        for line in READING_COMMANDS:
            result = registry.run(release, line)
            # A command such as 'status' also uses its exit code for what it reports.
            assert result.out, (line, result)
            assert "Traceback" not in result.err, (line, result)


def test_skipping_a_release_needs_a_stop_of_all_old_nodes(tmp_path: Path) -> None:
    old = releases.V1_1
    with Registry(tmp_path, "abc").start(a=old, b=old, c=old) as registry:
        registry.request("services/lone/instances/i-1", "PUT", LONE_INSTANCE)

        registry.begin("a", NEW)
        for name in "ab":
            registry.nodes[name].process.wait_for_stderr("too old for a cluster")

        for name in "bc":
            assert registry.nodes[name].stop().code == 0
        registry.start(b=NEW, c=NEW)
        registry.nodes["a"].wait_ready()
        registry.wait_for_contact()
        assert registry.status()["cluster_version"] == V2

        assert registry.succeed(NEW, "cluster upgrade").json == {"cluster_version": NEWEST}
        found = registry.request("services/lone?consistency=linearizable")
        assert len(found["instances"]) == 1


def test_release_is_refused_once_the_version_is_raised(tmp_path: Path) -> None:
    release = next(
        each for each in reversed(releases.RELEASES) if releases.cluster_version(each) < NEWEST
    )

    with Registry(tmp_path).start(a=release) as registry:
        registry.request("services/shop/instances/i-1", "PUT", LONE_INSTANCE)
        registry.start(a=NEW)
        assert "waypost cluster upgrade" in registry.succeed(NEW, "status").out

        assert registry.succeed(NEW, "cluster upgrade").json == {"cluster_version": NEWEST}
        assert "waypost cluster upgrade" not in registry.succeed(NEW, "status").out

        registry.add("b", "--join", registry.nodes["a"].address)
        joined = registry.begin("b", release).process.wait()
        assert registry.status()["members"] == ["a"]
        rolled_back = registry.begin("a", release).process.wait()
        for result in (joined, rolled_back):
            assert result.code == 65, result
            assert f"cluster version {NEWEST}" in result.err
            assert "Upgrade" in result.err

        registry.start(a=NEW)
        assert registry.status()["cluster_version"] == NEWEST
