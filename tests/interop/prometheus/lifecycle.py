"""Run the lifecycle scenario with all Prometheus discovery mechanisms at the same time.

Prometheus applies discovery results only every five seconds, so the mechanisms share one run. This
program needs a private ``/etc/resolv.conf``.
"""

import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from tests.interop.lifecycle import INSTANCE_IDS, SERVICE, Observations, run_lifecycle, usable
from tests.interop.port_53 import inside
from tests.support.clients.prometheus import Prometheus, Scraped
from tests.support.waiting import poll_until

BY_HTTP = """
    relabel_configs:
    - {source_labels: [__meta_waypost_id], target_label: id}
    - {source_labels: [__meta_waypost_zone], target_label: zone}
"""
BY_EUREKA = """
    relabel_configs: [{source_labels: [__meta_eureka_app_instance_id], target_label: id}]
"""
BY_DNS = """
    relabel_configs: [{source_labels: [__meta_dns_srv_record_port], target_label: id}]
"""
META = {"team": "checkout"}
STATUSES = {"passing": "UP", "critical": "DOWN", "draining": "OUT_OF_SERVICE"}


def job(name: str, kind: str, source: str, then: str) -> str:
    configs = f"[{{{source}, refresh_interval: 200ms}}]"
    return f"  - job_name: {name}\n    {kind}_sd_configs: {configs}{then}"


def main(directory: Path) -> None:
    with inside(directory) as cluster, ExitStack() as stack:
        node = cluster.follower
        ports = {instance_id: stack.enter_context(Scraped()).port for instance_id in INSTANCE_IDS}
        fields = {each: {"port": port, "zone": "z1", "meta": META} for each, port in ports.items()}
        # A port named "metrics" takes precedence over the main port.
        fields["well"] |= {"port": 9, "ports": {"metrics": ports["well"]}}
        at = f"http://{node.http}"
        sd_url = f"{at}/prometheus/sd?service={SERVICE}"
        nodes = ", ".join(f"'{each.http}'" for each in cluster.processes.nodes.values())
        jobs = [
            job("all", "http", f"url: '{sd_url}'", BY_HTTP),
            job("usable_only", "http", f"url: '{sd_url}&health=resolvable'", BY_HTTP),
            job("dns", "dns", f"names: ['_{SERVICE}._tcp.service.waypost']", BY_DNS),
            job("eureka", "eureka", f"server: '{at}/eureka'", BY_EUREKA),
            f"  - job_name: waypost\n    static_configs: [{{targets: [{nodes}]}}]\n",
        ]
        cluster.api.register("billing", "b-1", port=ports["well"])
        with Prometheus(directory / "prometheus", "".join(jobs)) as prometheus:
            discovery = Discovery(prometheus, ports)
            run_lifecycle(
                cluster.api, fields, discovery.expect, lambda: cluster.kill_the_leader(node.http)
            )
            discovery.check_labels()
            running = {each.http for each in cluster.processes.running}
            poll_until(
                lambda: (
                    {
                        each
                        for each, health in prometheus.targets("waypost", "instance").items()
                        if health == "up"
                    }
                    == running
                )
            )
    print("passed")


class Discovery:
    """Checks the targets that each discovery mechanism gives Prometheus."""

    def __init__(self, prometheus: Prometheus, ports: dict[str, int]) -> None:
        self._prometheus = prometheus
        self._ports = ports

    def expect(self, observed: Observations) -> None:
        """Wait until every mechanism shows exactly these instances."""
        usable_only = dict.fromkeys(usable(observed), "up")
        # An SRV record has only the main port, and the main port of "well" is closed.
        by_dns = {
            "9" if each == "well" else str(self._ports[each]): "down" if each == "well" else "up"
            for each in usable_only
        }
        of_eureka = {each: STATUSES[health] for each, health in observed.items()}
        self._wait_for(lambda: self._prometheus.targets("all"), dict.fromkeys(observed, "up"))
        self._wait_for(lambda: self._shown("all", "waypost_id", "waypost_health"), observed)
        self._wait_for(lambda: self._prometheus.targets("usable_only"), usable_only)
        self._wait_for(lambda: self._prometheus.targets("dns"), by_dns)
        self._wait_for(
            lambda: {
                each: status
                for each, status in self._shown(
                    "eureka", "eureka_app_instance_id", "eureka_app_instance_status"
                ).items()
                if each in self._ports
            },
            of_eureka,
        )

    def check_labels(self) -> None:
        """Check that samples have the relabeled labels, and none of the discovery labels."""
        query = 'orders_served{job="all"}'
        poll_until(lambda: len(self._prometheus.value(query)) == 4)
        for labels, value in self._prometheus.value(query):
            assert (labels["zone"], value) == ("z1", "42")
            assert not [name for name in labels if name.startswith("__meta")]
        for each in self._prometheus.discovered("eureka"):
            if each["__meta_eureka_app_instance_id"] in self._ports:
                assert each["__meta_eureka_app_name"] == SERVICE.upper()
                assert each["__meta_eureka_app_instance_metadata_zone"] == "z1"
                assert each["__meta_eureka_app_instance_metadata_team"] == META["team"]

    def _shown(self, job: str, key: str, value: str) -> dict[str, str]:
        return {
            each[f"__meta_{key}"]: each[f"__meta_{value}"]
            for each in self._prometheus.discovered(job)
        }

    def _wait_for(self, shown: Callable[[], dict[str, str]], expected: dict[str, str]) -> None:
        poll_until(
            lambda: shown() == expected,
            lambda: f"{expected}, not {shown()}\n{self._prometheus.log()}",
        )


if __name__ == "__main__":
    main(Path(sys.argv[1]))
