"""A node repairs a damaged file, or refuses to start with an error that names the file."""

import asyncio
import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from waypost._base.protocol.native.commands import PutKey
from waypost._server.app import Server
from waypost._server.cluster.data_directory import check_data_files
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.restore import restore
from waypost._server.config import ServerConfig
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.pki.cluster_secret import generate_cluster_secret
from waypost._server.registry.auth.principals import OperatorPrincipal
from waypost._server.registry.operations.writer import write_for
from waypost.errors import CorruptData, Invalid

LINES = b'{"time":"2026-01-01T00:00:00.000Z","revision":1}\n' * 2
FIRST = f"{1:020}.jsonl"
FILES = [
    "identity.json",
    "lock",
    "wal-*.log",
    "snap-*.snap",
    "newest-*",
    "keys",
    "keys/node.pem",
    "keys/cluster-secret",
    "audit",
    f"audit/{FIRST}",
    f"audit/access/{FIRST}",
]


def server_on(path: Path, secret_file: str = "") -> Server:
    node = NodeConfig(data_dir=str(path), must_be_secured=True, secret_file=secret_file)
    return Server(ServerConfig(node=node, native_port=0, http_port=None))


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The data directory of a stopped, secured node with one key before and after a snapshot."""
    path = tmp_path_factory.mktemp("original")

    async def fill() -> None:
        server = server_on(path)
        await server.start()
        operator = OperatorPrincipal(server.node.writes, protocol="cluster")
        await write_for(server.node, operator, [PutKey("before", b"1")])
        assert isinstance(server.node.engine, MemberEngine)
        await server.node.engine.snapshot()
        await write_for(server.node, operator, [PutKey("after", b"1")])
        await server.stop()

    asyncio.run(fill())
    (path / "audit" / "access").mkdir(parents=True, exist_ok=True)
    for folder in ("audit", "audit/access"):
        (path / folder / FIRST).write_bytes(LINES)
    (segment,) = path.glob("wal-*.log")
    os.truncate(segment, 64 << 10)  # The rest is unused space, which is slow to copy.
    return path


@pytest.fixture
def data_dir(original: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(original, tmp_path / "data"))


def flip(path: Path) -> None:
    content = bytearray(path.read_bytes())
    if content:
        content[len(content.rstrip(b"\0")) * 3 // 4] ^= 0x84
    path.write_bytes(content)


def truncate(path: Path) -> None:
    os.truncate(path, len(path.read_bytes().rstrip(b"\0")) // 2)


def empty(path: Path) -> None:
    os.truncate(path, 0)


def remove(path: Path) -> None:
    (shutil.rmtree if path.is_dir() else os.unlink)(path)


def change_type(path: Path) -> None:
    create = path.touch if path.is_dir() else path.mkdir
    remove(path)
    create()


@pytest.mark.parametrize(
    ("pattern", "damage"),
    [
        (pattern, damage)
        for pattern in FILES
        for damage in (remove, change_type, flip, truncate, empty)
        if pattern not in ("keys", "audit") or damage in (remove, change_type)
    ],
)
async def test_damaged_file_is_repaired_or_named(
    data_dir: Path, pattern: str, damage: Callable[[Path], None]
) -> None:
    secret = (data_dir / "keys" / "cluster-secret").read_text()
    (path,) = data_dir.glob(pattern)
    damage(path)
    server = server_on(data_dir)

    try:
        await server.start()
    except CorruptData as error:
        message = error.message
    else:
        node = server.node
        await server.stop()
        assert all(node.catalog.keys.find(key) for key in ("before", "after"))
        assert node.keys.present is not None
        assert node.keys.present.text == secret
        return
    assert path.name in message or pattern in message


async def test_changed_digit_in_the_identity_is_detected(data_dir: Path) -> None:
    path = data_dir / "identity.json"
    path.write_text(path.read_text().replace('"format":3', '"format":6'))

    with pytest.raises(CorruptData, match=r"identity\.json .*checksum"):
        await server_on(data_dir).start()


@pytest.mark.slow
@pytest.mark.parametrize("is_missing", [True, False])
async def test_secret_is_restored_only_from_the_matching_file(
    original: Path, data_dir: Path, tmp_path: Path, is_missing: bool
) -> None:
    path, right = data_dir / "keys" / "cluster-secret", original / "keys" / "cluster-secret"
    (tmp_path / "wrong").write_text(generate_cluster_secret())
    path.write_text(generate_cluster_secret())
    if is_missing:
        path.unlink()
    with pytest.raises(CorruptData, match="cluster-secret"):
        await server_on(data_dir, str(tmp_path / "wrong")).start()

    server = server_on(data_dir, str(right))
    await server.start()
    await server.stop()

    assert path.read_text() == right.read_text()


async def test_member_does_not_start_without_its_key(data_dir: Path) -> None:
    identity = json.loads((data_dir / "identity.json").read_text())
    del identity["checksum"]
    (data_dir / "identity.json").write_text(json.dumps(identity | {"has_peers": True}))
    (data_dir / "keys" / "node.pem").unlink()

    with pytest.raises(CorruptData, match=r"node\.pem is missing"):
        await server_on(data_dir).start()


async def test_audit_export_skips_damaged_lines(data_dir: Path) -> None:
    (data_dir / "audit" / FIRST).write_bytes(LINES + b'{"time":"\xff\0\0\n' + LINES)
    server = server_on(data_dir)
    await server.start()
    assert server.node.audit_trail is not None
    exported = b"".join(server.node.audit_trail.lines(""))
    await server.stop()

    assert exported.startswith(2 * LINES)


@pytest.mark.parametrize("pattern", FILES)
def test_inaccessible_file_is_named(
    data_dir: Path, pattern: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (path,) = data_dir.glob(pattern)
    # Permissions do not apply to root, which runs the tests in CI.
    monkeypatch.setattr(os, "access", lambda checked, _: checked != path)

    with pytest.raises(CorruptData, match=f"chmod .00 {path}"):
        check_data_files(str(data_dir))


@pytest.mark.parametrize("new", [".", "lib", "lib/old/data", "lib/old/a/b", "link/data"])
async def test_no_registry_is_created_inside_or_around_another(
    new: str, original: Path, tmp_path: Path
) -> None:
    old = shutil.copytree(original, tmp_path / "lib/old")
    (tmp_path / "link").symlink_to(old / "keys")
    before = set(tmp_path.rglob("*"))

    with pytest.raises(Invalid, match="old already holds"):
        await server_on(tmp_path / new).start()
    with pytest.raises(Invalid, match=r"old already holds|not empty"):
        restore(next(old.glob("*.snap")), tmp_path / new, name="a")

    assert set(tmp_path.rglob("*")) == before


def test_only_new_nested_directories_are_refused(original: Path, data_dir: Path) -> None:
    shutil.copytree(original, data_dir / "copy")
    (data_dir.parent / "identity.json").write_text("of another program")

    for path in data_dir, data_dir / "copy", data_dir.with_name("data.new"):
        check_data_files(str(path))
