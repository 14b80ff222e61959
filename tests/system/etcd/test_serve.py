"""Tests for ``waypost serve --etcd`` and ``waypost cluster init``, using real processes."""

from pathlib import Path

import pytest

import waypost
from tests.support.etcd import EtcdServer
from tests.support.processes import FREE_PORTS, Cli, NodeProcess
from waypost._server.pki.cluster_secret import generate_cluster_secret


def test_instance_registered_at_one_process_resolves_at_the_others(etcd: EtcdServer) -> None:
    options = etcd.node_options("/waypost/serve")
    with NodeProcess(*options, name="a") as a, NodeProcess(*options, name="b") as b:
        assert (a.ready["engine"], a.ready["durable"], a.ready["data_dir"]) == ("etcd", True, "")
        assert a.ready["cluster"] == b.ready["cluster"]
        with waypost.connect(a.address, cache_dir=None) as provider:
            provider.register("orders", id="o-1", host="127.0.0.1", port=1, ttl=0)
        with waypost.connect(b.address, cache_dir=None) as consumer:
            (instance,) = consumer.resolve("orders", consistency="linearizable").instances
    with a, waypost.connect(a.address, cache_dir=None) as consumer:
        (retained,) = consumer.resolve("orders").instances

    assert instance.id == retained.id == "o-1"


def test_node_with_a_secret_starts_only_after_cluster_init(
    etcd: EtcdServer, tmp_path: Path
) -> None:
    cli, secret = Cli(tmp_path), tmp_path / "secret"
    secret.write_text(generate_cluster_secret())
    where = etcd.node_options("/waypost/init")
    options = "--name", "a", "--secret-file", str(secret), *where

    refused = cli.spawn("serve", *FREE_PORTS, *options)
    assert refused.code == 64
    assert "waypost cluster init" in refused.err

    assert cli.run("cluster", "init", *where).json == {"prefix": "/waypost/init", "created": True}
    with NodeProcess(*options) as node:
        cluster_id = node.ready["cluster"]
    assert "already exists" in cli.show("cluster", "init", *where).out
    with node:
        assert node.ready["cluster"] == cluster_id


@pytest.mark.parametrize(
    ("command", "why"),
    [
        ("serve --etcd http://127.0.0.1:1", "requires --name"),
        ("serve --name a --etcd http://127.0.0.1:1 --data-dir x", "--data-dir has no effect"),
        ("serve --name a --etcd 127.0.0.1:1", "Use http://host:port"),
        ("serve --name a --etcd-user x", "requires --etcd or --data-dir"),
        ("serve --name a --etcd http://h:1 --etcd-user x", "--etcd-password-file"),
        ("cluster init", "Add --etcd URL"),
    ],
)
def test_invalid_etcd_options_are_rejected(command: str, why: str, tmp_path: Path) -> None:
    ports = FREE_PORTS if command.startswith("serve") else ()

    result = Cli(tmp_path).spawn(*command.split(), *ports)

    assert result.code == 64
    assert why in result.err
