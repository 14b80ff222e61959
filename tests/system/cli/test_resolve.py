"""Tests for ``waypost resolve``."""

import json

import waypost
from tests.support.processes import Cli, NodeProcess
from waypost._client.blocking import BlockingRegistry


def register(registry: BlockingRegistry, service: str, *ids: str, **more: object) -> None:
    for number, instance_id in enumerate(ids, 1):
        registry.register(
            service,
            id=instance_id,
            host=f"127.1.0.{number}",
            port=8000 + number,
            ttl=0,
            **more,  # type: ignore[arg-type]
        )


def test_resolve_prints_json_with_freshness_to_a_pipe(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    register(registry, "orders", "o1", "o2", zone="a", tags=["x"], meta={"k": "v"}, weight=2)

    result = cli.run("resolve", "orders", server=server)

    assert result.code == 0
    assert result.err == ""
    assert set(result.json) == {"service", "revision", "age_ms", "source", "instances"}
    assert result.json["service"] == "orders"
    assert result.json["source"] == "leader"
    assert result.json["revision"] > 0
    first, second = result.json["instances"]
    assert (first["id"], second["id"]) == ("o1", "o2")
    assert (first["host"], first["port"], first["weight"]) == ("127.1.0.1", 8001, 2)
    assert (first["zone"], first["tags"], first["meta"]) == ("a", ["x"], {"k": "v"})
    assert (first["health"], first["suspect"]) == ("passing", False)


def test_resolve_prints_a_table_on_a_terminal(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    register(registry, "shown", "s1", "s2", zone="zurich", meta={"markup": "[red]x[/red]"})

    result = cli.show("resolve", "shown", server=server)

    assert result.code == 0
    lines = result.out.splitlines()
    assert lines[0].split() == ["ID", "ADDRESS", "HEALTH", "ZONE", "META"]
    assert lines[2].split() == ["s1", "127.1.0.1:8001", "passing", "zurich", "markup=[red]x[/red]"]
    assert lines[3].split()[0] == "s2"
    assert "revision" in lines[4]
    assert "from leader" in lines[4]


def test_json_option_prints_json_on_a_terminal(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    register(registry, "encoded", "a1")

    result = cli.show("resolve", "encoded", "--json", server=server)

    assert json.loads(result.out)["instances"][0]["id"] == "a1"


def test_unknown_service_exits_with_1(cli: Cli, server: str) -> None:
    result = cli.run("resolve", "unknown", server=server)

    assert result.code == 1
    assert result.json["instances"] == []
    assert result.err.startswith(f"waypost: Cannot resolve 'unknown' at {server}. ")
    assert "Check the name" in result.err


def test_unknown_service_is_a_json_error(cli: Cli, server: str) -> None:
    result = cli.run("resolve", "unknown", "--json", server=server)

    assert result.code == 1
    assert result.error["code"] == "unknown-service"
    assert result.error["retryable"] is False


def test_no_healthy_instance_exits_with_2(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    register(registry, "sick", "s1", health="critical")

    result = cli.run("resolve", "sick", server=server)

    assert result.code == 2
    assert result.json["instances"] == []
    assert "1 critical" in result.err


def test_no_matching_instance_exits_with_2(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    register(registry, "zoned", "z1", zone="a")

    result = cli.run("resolve", "zoned", "--health", "critical", server=server)

    assert result.code == 2
    assert "matches the filters (1 registered). Check --health." in result.err


def test_only_a_given_filter_that_excludes_all_is_blamed(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    register(registry, "mixed", "m1", zone="a")
    register(registry, "mixed", "m2", zone="b", health="critical")

    assert "Check --zone." in cli.run("resolve", "mixed", "--zone=c", server=server).err
    assert "is healthy (1 critical)" in cli.run("resolve", "mixed", "--zone=b", server=server).err


def test_health_option_lists_critical_instances(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    register(registry, "ailing", "a1", health="critical")

    for health in ("any", "critical"):
        result = cli.run("resolve", "ailing", "--health", health, server=server)

        assert result.code == 0
        assert result.json["instances"][0]["health"] == "critical"


def test_filters_select_instances(cli: Cli, server: str, registry: BlockingRegistry) -> None:
    def found(*filters: str) -> list[str]:
        result = cli.run("resolve", "filtered", *filters, server=server)
        return [instance["id"] for instance in result.json["instances"]]

    register(registry, "filtered", "c", tags=["blue"])
    register(registry, "filtered", "b", zone="west", meta={"rack": "7"})
    register(registry, "filtered", "a", zone="west", tags=["blue", "gpu"])

    assert found("--tag", "gpu", "--tag", "blue") == ["a"]
    assert found("--zone", "west") == ["a", "b"]
    assert found("--meta", "rack=7") == ["b"]
    assert cli.run("resolve", "filtered", "--zone", "east", server=server).code == 2


def test_one_prints_a_single_instance(cli: Cli, server: str, registry: BlockingRegistry) -> None:
    service = "one"
    register(registry, service, "a", "b", "c")

    result = cli.run("resolve", service, "--one", server=server)

    assert result.code == 0
    assert result.json["instance"]["id"] in ("a", "b", "c")
    assert "instances" not in result.json


def test_one_follows_the_split(cli: Cli, server: str, registry: BlockingRegistry) -> None:
    for version, weight in (("1", 1), ("2", 1_000)):
        where = {"host": "127.1.0.2", "port": 2, "ttl": 0}
        registry.register("halved", id=version, version=version, weight=weight, **where)
    registry.split("halved", {"1": 100})

    result = cli.run("resolve", "halved", "--one", server=server)

    assert result.json["instance"]["id"] == "1"


def test_one_follows_the_cached_split_without_a_registry(cli: Cli) -> None:
    with cli.serve() as node:
        server = node.address
        for version, weight in (("1", "1"), ("2", "1000")):
            described = ("--id", version, "--version", version, "--weight", weight, "--ttl", "0")
            cli.run("register", "halved", "--port", "8000", *described, server=server)
        cli.run("split", "halved", "1=100", server=server)
        cli.run("resolve", "halved", "--one", server=server)

    result = cli.run("resolve", "halved", "--one", server=server)

    assert (result.json["source"], result.json["instance"]["id"]) == ("disk", "1")


def test_cached_result_is_shown_with_a_warning(cli: Cli) -> None:
    with cli.serve() as node:
        server = node.address
        cli.run("register", "cached", "--port", "8000", "--ttl", "0", server=server)
        first = cli.run("resolve", "cached", server=server)

    again = cli.spawn("resolve", "cached", server=server)

    assert again.code == 0
    assert again.json["source"] == "disk"
    assert again.json["instances"] == first.json["instances"]
    assert "is unreachable or too slow. Using a cached result" in again.err


def test_restored_registry_is_not_called_unreachable(cli: Cli) -> None:
    backup, data = str(cli.directory / "backup"), f"--data-dir={cli.directory / 'data'}"
    with cli.serve() as node:
        server = node.address
        with waypost.connect(server, cache_dir=None) as provider:
            provider.register("cached", host="127.0.0.1", port=8000)
            cli.run("snapshot", "save", backup, server=server)
            cli.run("resolve", "cached", server=server)
    cli.run("snapshot", "restore", backup, data)

    with NodeProcess(data, address=server):
        assert "no confirmed result" in cli.spawn("resolve", "cached", server=server).err


def test_unreachable_registry_without_cache_exits_with_3(cli: Cli) -> None:
    refused = cli.run("resolve", "orders", server="127.0.0.1:1")

    assert refused.code == 3
    assert refused.out == ""
    assert "127.0.0.1:1" in refused.err
