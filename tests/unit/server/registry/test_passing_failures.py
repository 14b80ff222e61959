"""A failure that a restart may cure is never corrupt data, after which systemd gives up."""

import errno
import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.support.nodes import running_server
from waypost._base.protocol.native.commands import ActFor, Command, LogBatch, PutKey
from waypost._cli import exits
from waypost._cli.serve import command as serve
from waypost._server.catalog.apply import COMMANDS, apply_entry
from waypost._server.catalog.state import Catalog
from waypost._server.cluster.data_directory import check_data_files
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.engine.etcd.log import EtcdLog
from waypost.errors import StorageFailed, TimedOut

pytestmark = pytest.mark.slow


def _exit_code_after(error: BaseException) -> object:
    exit_now = Mock(side_effect=SystemExit)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "_exit", exit_now)
        patch.setattr(serve, "write_now", Mock())
        with pytest.raises(SystemExit):
            serve._die(error)
    return exit_now.call_args.args[0]


@pytest.mark.parametrize("author", [[], [ActFor("operator", 0, "http", "127.0.0.7")]])
def test_entry_is_not_blamed_for_a_lack_of_memory(
    monkeypatch: pytest.MonkeyPatch, author: list[Command]
) -> None:
    monkeypatch.setitem(COMMANDS, PutKey, Mock(side_effect=MemoryError))

    with pytest.raises(MemoryError):
        apply_entry(Catalog(), 1, LogBatch(1, [[*author, PutKey("a", b"")]]))


@pytest.mark.open_registry("It depends on the exact entries of the log.")
async def test_node_without_memory_applies_the_entry_after_a_restart(tmp_path: Path) -> None:
    config = NodeConfig(data_dir=str(tmp_path))
    async with running_server(config) as server:
        with pytest.MonkeyPatch.context() as patch:
            patch.setitem(COMMANDS, PutKey, Mock(side_effect=MemoryError))
            with pytest.raises(TimedOut):
                await server.registry.write_as_node([PutKey("a", b"")])
        assert _exit_code_after(server.fatal_errors.pop()) == exits.BROKEN

    with pytest.MonkeyPatch.context() as patch:
        put_key = Mock(wraps=COMMANDS[PutKey])
        patch.setitem(COMMANDS, PutKey, put_key)
        async with running_server(config):
            put_key.assert_called_once()


@pytest.mark.parametrize("error", [MemoryError(), OSError(errno.EMFILE, "Too many open files")])
def test_unexpected_error_of_the_log_in_etcd_allows_a_restart(error: Exception) -> None:
    etcd_log = Mock()

    EtcdLog._end(etcd_log, error)

    [failure] = etcd_log._receiver.ended.call_args.args
    assert _exit_code_after(failure) == exits.DISK_FAILED


def test_file_that_cannot_be_examined_is_not_called_damaged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "wal-1.log").touch()
    plain_stat = Path.stat

    def stat(path: Path, **options: bool) -> os.stat_result:
        if path.name == "wal-1.log":
            raise OSError(errno.ENOMEM, "Cannot allocate memory")
        return plain_stat(path, **options)

    monkeypatch.setattr(Path, "stat", stat)

    with pytest.raises(StorageFailed, match="Cannot allocate memory"):
        check_data_files(str(tmp_path))
