"""Logger names are public: applications and operators configure logging by them."""

import re

import pytest

from tests.support.paths import ROOT

pytestmark = pytest.mark.slow

PACKAGE = ROOT / "src" / "waypost"

# A module uses the logger of the first prefix that matches its path.
LOGGERS = {
    "_base/os/": "waypost.client",
    "simple/": "waypost.client",
    "_apps/proxy/": "waypost.client",
    "_client/calls/access_log.py": "waypost.access",
    "_client/calls/": "waypost.integrations",
    "_client/lifecycle/": "waypost.integrations",
    "_client/": "waypost.client",
    "integrations/": "waypost.integrations",
    "_compat/agent/": "waypost.agent",
    "_server/api/dns/": "waypost.api.dns",
    "_server/api/http_server/": "waypost.api.http",
    "_server/api/rest/": "waypost.api.http",
    "_compat/nacos/": "waypost.api.nacos",
    "_server/api/native/": "waypost.api.native",
    "_compat/xds/": "waypost.api.xds",
    "_server/engine/etcd/": "waypost.consensus.etcd",
    "_server/engine/": "waypost.consensus",
    "_server/cluster/site_links.py": "waypost.cluster.sites",
    "_server/cluster/site_updates.py": "waypost.cluster.sites",
    "_server/cluster/": "waypost.cluster",
    "_server/transport/peers.py": "waypost.cluster",
    "_server/transport/peer_inbound.py": "waypost.cluster",
    "_server/transport/peer_link.py": "waypost.cluster",
    "_server/features/agents/machines.py": "waypost.health_checks",
    "_server/features/checks/": "waypost.health_checks",
    "_server/registry/audit/": "waypost.audit",
    "_compat/sync/": "waypost.sync",
    "_server/": "waypost.server",
}


def expected_logger(path: str) -> str | None:
    return next((name for prefix, name in LOGGERS.items() if path.startswith(prefix)), None)


def test_each_module_uses_the_logger_of_its_area() -> None:
    used = {
        (path.relative_to(PACKAGE).as_posix(), argument.strip('"'))
        for path in PACKAGE.rglob("*.py")
        for argument in re.findall(
            r"= (?:logging\.)?(?:get|Safe)Logger\((.*)\)", path.read_text("utf-8")
        )
        if argument != '"waypost"'  # The client only reads the level of the parent.
    }

    used.remove(("_server/cluster/startup.py", "waypost.server"))  # For the wait at the start.
    assert used == {(path, expected_logger(path)) for path, _ in used}
    assert {name for _, name in used} == {
        name for prefix, name in LOGGERS.items() if (PACKAGE / prefix).exists()
    }


def test_docs_list_every_logger() -> None:
    page = (ROOT / "docs/reference/monitoring.md").read_text("utf-8")
    section = page.partition("\n## Loggers\n")[2].partition("\n## ")[0]

    assert set(re.findall(r"`(waypost\.[a-z_.]+)`", section)) == set(LOGGERS.values())
