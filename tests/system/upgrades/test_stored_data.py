"""What a real release has stored opens whole: data directories, backups, etcd keys and tokens."""

from pathlib import Path

import pytest

from tests.support import releases
from tests.system.upgrades.registries import NEW, Registry, losses
from waypost._base.protocol.versions import NEWEST, V1, V2

every_release = pytest.mark.parametrize("release", releases.RELEASES, ids=releases.short)
PARTS = ("saved", "logged")


def restore(registry: Registry, build: str, backup: str) -> None:
    """Replace the data directory of the node with a backup."""
    registry.nodes["a"].kill()
    registry.nodes["a"].wipe()
    registry.succeed(build, f"snapshot restore {backup} --data-dir a --name a --secret-file secret")
    registry.start(a=build)


@every_release
def test_directory_and_backup_keep_everything(tmp_path: Path, release: str) -> None:
    with Registry(tmp_path).start(a=release) as registry:
        # Only the first release accepts a dot in the source of a file.
        source = "shop.eu" if release == releases.RELEASES[0] else "shop"
        registry.fill(release, "saved", source=source)
        # A restored directory has a snapshot, to which the second part adds a log.
        registry.succeed(release, "snapshot save first.snap")
        restore(registry, release, "first.snap")
        registry.fill(release, "logged")
        registry.succeed(release, "snapshot save old.snap")
        before = registry.contents(*PARTS)
        version = registry.status()["cluster_version"]
        assert source in before["export"]

        def check(build: str) -> None:
            assert losses(before, registry.contents(*PARTS)) == []
            assert registry.status()["cluster_version"] == version
            for part in PARTS:
                registry.succeed(build, f"resolve {part}", token=f"{part}.token")

        registry.nodes["a"].kill()
        registry.start(a=NEW)
        check(NEW)

        restore(registry, NEW, "old.snap")
        check(NEW)

        if release == releases.PREVIOUS:
            registry.succeed(NEW, "snapshot save new.snap")
            registry.start(a=release)
            check(release)

            restore(registry, release, "new.snap")
            check(release)


def test_data_of_cluster_version_1_is_backed_up_and_upgraded(tmp_path: Path) -> None:
    release = releases.RELEASES[1]
    with Registry(tmp_path).start(a=release) as registry:
        registry.fill(release, "shop")
        before = registry.contents("shop")

        registry.start(a=NEW).succeed(NEW, "snapshot save new.snap")
        restore(registry, NEW, "new.snap")
        assert registry.status()["cluster_version"] == V1
        # The command fails once it also reports the declared services without an instance.
        assert "waypost cluster upgrade" in registry.run(NEW, "status").out

        assert registry.succeed(NEW, "cluster upgrade").json == {"cluster_version": NEWEST}
        assert losses(before, registry.contents("shop")) == []


@every_release
def test_keys_in_etcd_keep_everything(tmp_path: Path, etcd_endpoint: str, release: str) -> None:
    with Registry(tmp_path, "a", "--etcd", etcd_endpoint) as registry:
        registry.init_etcd(release, etcd_endpoint)
        registry.start(a=release).fill(release, "shop")
        before = registry.contents("shop")

        registry.start(a=NEW)
        assert losses(before, registry.contents("shop")) == []
        registry.succeed(NEW, "resolve shop", token="shop.token")

        if release == releases.PREVIOUS:
            registry.fill(NEW, "later")
            before = registry.contents("shop", "later")
            registry.start(a=release)
            assert losses(registry.contents("shop", "later"), before) == []


@pytest.mark.parametrize(
    ("creator", "second_build", "version"),
    [(releases.V1_1, releases.PREVIOUS, V2), (NEW, NEW, NEWEST)],
    ids=["release", "new"],
)
def test_registry_in_etcd_starts_with_the_version_of_its_creator(
    tmp_path: Path, etcd_endpoint: str, creator: str, second_build: str, version: int
) -> None:
    with Registry(tmp_path, "ab", "--etcd", etcd_endpoint) as registry:
        registry.init_etcd(creator, etcd_endpoint)

        registry.start(a=NEW).start(b=second_build)

        assert registry.status("b")["cluster_version"] == version
