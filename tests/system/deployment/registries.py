"""The secured registries of the deployment, on Raft or on etcd."""

import contextlib
import http.client
import json
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.support.certificates import Certificates
from tests.support.etcd import ETCDCTL
from tests.support.namespaces import PORT
from tests.support.processes import WAYPOST, Result, run_process
from tests.system.deployment.hosts import Hosts, wait_for
from tests.system.deployment.plain_consumers import HTTP_PORT, request

_MEMBERS = 3
"""The number of nodes that vote. Further nodes are learners."""


class RaftRegistry:
    """One node on each of some machines, and an operator's actions on them."""

    storage: tuple[str, ...] = ()
    """The other machines that store the log."""

    def __init__(self, hosts: Hosts, site: str, names: Sequence[str], *options: str) -> None:
        self._hosts, self._site = hosts, site
        secret = hosts.write_private(f"{site}.secret", hosts.run("cluster", "secret"))
        self._secret = ("--secret-file", str(secret))
        self._backup = hosts.directory / f"{site}.backup"
        self._first, self._token = names[0], ""
        self.admin = ""
        """An admin's connection string, once the registry has started."""
        serve = (*WAYPOST, "serve", "--host", "0.0.0.0", "--datacenter", site, *self._secret)
        self.nodes = {
            name: hosts.add(
                f"node-{name}",
                name,
                [*serve, "--name", name, *self._storage(name, names), *options],
                hosts.adjustable_clock(name),
            )
            for name in names
        }

    def start(self) -> None:
        for node in self.nodes.values():
            node.start()
        wait_for(lambda: all(map(self._hosts.is_ready, self.nodes)), f"{self._site} is ready")
        self.admin = self.allow("admin", "--admin")
        self._token = self.admin.partition("@")[0]

    def run(self, *arguments: str) -> str:
        """Run a command with the cluster secret, and return its output."""
        return self._hosts.run(*arguments, *self._secret, server=self._hosts.ips[self._first])

    def allow(self, name: str, *grants: str) -> str:
        """Create an identity, and return its connection string."""
        return self.run("allow", name, *grants).strip().removeprefix("WAYPOST=")

    def api(self, path: str, method: str = "GET", body: object = None, *, node: str = "") -> Any:
        """Send an admin's request to a node. Return the decoded response, or None if it failed."""
        return json.loads(
            self._send(node or self._first, f"/api/v1/{path}", method, body) or "null"
        )

    def metrics(self, node: str) -> str:
        """Return a node's Prometheus metrics, or "" if the request failed."""
        return self._send(node, "/metrics")

    def put(self, path: str, body: object) -> None:
        """Repeat a PUT request until it succeeds."""
        wait_for(lambda: self.api(path, "PUT", body), f"PUT {path} succeeds")

    def leader(self) -> str:
        """Return the leader's name, or "" if there is none."""
        roles = {name: (self.api("status", node=name) or {}).get("role") for name in self.nodes}
        return next((name for name, role in roles.items() if role == "leader"), "")

    def save_backup(self) -> None:
        self.run("snapshot", "save", str(self._backup))

    def restore_backup(self) -> None:
        """Follow the guide for a restore. This starts even the nodes that were down before."""
        for node in self.nodes.values():
            node.kill()
        self.nodes[self._first].start(*self._restore_storage())
        wait_for(lambda: self._hosts.is_ready(self._first), "the restored node is ready")
        for node in self.nodes.values():
            node.start()

    def _send(self, node: str, path: str, method: str = "GET", body: object = None) -> str:
        with (
            self._hosts.network.inside(node),
            contextlib.suppress(OSError, http.client.HTTPException),
        ):
            status, text = request("127.0.0.1", HTTP_PORT, path, method, body, self._token)
            return text if status < 300 else ""
        return ""

    def _storage(self, name: str, names: Sequence[str]) -> list[str | Path]:
        """Return the options that select a node's engine."""
        addresses = {each: f"{self._hosts.ips[each]}:{PORT}" for each in names[:_MEMBERS]}
        if name in addresses:
            joining = ["--cluster", ",".join(map("=".join, addresses.items()))]
        else:
            joining = ["--learner", "--join", ",".join(addresses.values())]
            joining += ["--advertise", f"{self._hosts.ips[name]}:{PORT}"]
        return ["--data-dir", self._data(name), *joining]

    def _restore_storage(self) -> list[str]:
        """Replace the data with the backup, and return the options for the first start."""
        for name in self.nodes:
            shutil.rmtree(self._data(name), ignore_errors=True)
        target = ("--name", self._first, "--data-dir", str(self._data(self._first)))
        self._hosts.run("snapshot", "restore", str(self._backup), *target, *self._secret)
        return []

    def _data(self, name: str) -> Path:
        return self._hosts.directory / "data" / name


class EtcdRegistry(RaftRegistry):
    """Diskless nodes, and an etcd that requires client certificates."""

    storage = ("etcd",)

    def __init__(self, hosts: Hosts, site: str, names: Sequence[str], *options: str) -> None:
        url = f"https://{hosts.ips['etcd']}:2379"
        certificates = Certificates(hosts.directory / "data" / "etcd-tls", hosts.ips["etcd"])
        ca, cert, key = map(certificates.path, ("ca.crt", "client.crt", "client.key"))
        self._access = ["--etcd", url, "--etcd-ca", ca, "--etcd-cert", cert]
        self._access += ["--etcd-key", key]
        self._etcdctl = ["etcdctl", "--endpoints", url, "--cacert", ca, "--cert", cert]
        self._etcdctl += ["--key", key]
        super().__init__(hosts, site, names, *options)
        command = [
            "etcd",
            f"--data-dir={self._data('etcd')}",
            f"--listen-client-urls={url}",
            f"--advertise-client-urls={url}",
            f"--cert-file={certificates.path('server.crt')}",
            f"--key-file={certificates.path('server.key')}",
            f"--trusted-ca-file={ca}",
            "--client-cert-auth",
            "--auto-compaction-retention=5m",
        ]
        self.etcd = hosts.add("etcd", "etcd", command)

    def start(self) -> None:
        self._start_etcd()
        self._hosts.run("cluster", "init", *self._access)
        super().start()

    def leader(self) -> str:
        """Return the expirer, which does a leader's work on this engine."""
        keys = self._ctl("get", "--prefix", "--keys-only", "/").out.split()
        values = (self._ctl("get", "--print-value-only", key) for key in keys if "/expirer" in key)
        return next((value.out.partition(" ")[0] for value in values), "")

    def save_backup(self) -> None:
        result = self._ctl("snapshot", "save", self._backup)
        assert result.code == 0, result.err

    def _storage(self, name: str, names: Sequence[str]) -> list[str | Path]:
        return [*self._access, "--advertise", f"{self._hosts.ips[name]}:{PORT}"]

    def _restore_storage(self) -> list[str]:
        self.etcd.kill()
        shutil.rmtree(data := self._data("etcd"))
        result = self._ctl("snapshot", "restore", self._backup, f"--data-dir={data}")
        assert result.code == 0, result.err
        self._start_etcd()
        return ["--accept-data-loss"]

    def _start_etcd(self) -> None:
        self.etcd.start()
        wait_for(lambda: self._ctl("endpoint", "health").code == 0, "etcd serves requests")

    def _ctl(self, *arguments: str | Path) -> Result:
        return run_process([*self._etcdctl, *arguments], env=ETCDCTL)
