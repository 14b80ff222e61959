"""A stand-in for the scheduler, the kubelet and cluster DNS that runs pods as processes.

Each pod runs as its configured user in new network and mount namespaces, with its volumes at their
mount paths. A recreated pod gets a new IP address.
"""

import base64
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx2

from tests.interop.sync.servers import Kubernetes
from tests.support.namespaces import Network
from tests.support.paths import ROOT

GATEWAY = "10.77.0.254"
MACHINE = "machine-1"
NAMESPACE = "registry"
API = f"/api/v1/namespaces/{NAMESPACE}"
MERGE = {"Content-Type": "application/merge-patch+json"}
CONTAINERFILE = ROOT / "deploy/Containerfile"
IMAGE_ENVIRONMENT = dict(re.findall(r"(WAYPOST_\w+)=(\S+)", CONTAINERFILE.read_text()))


@dataclass
class Container:
    process: subprocess.Popen[bytes]
    address: str
    environment: dict[str, str]
    reported: object = None

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()


class Kubelet:
    def __init__(self, api: Kubernetes, network: Network, directory: Path) -> None:
        self._api, self._network, self._directory = api, network, directory
        self._free = list(network.hosts)
        self._containers: dict[str, Container] = {}
        self._hosts: dict[str, str] = {}
        shutil.copytree("/etc", directory / "etc", symlinks=True)
        (directory / "etc/resolv.conf").unlink()
        (directory / "etc/resolv.conf").write_text("nameserver 127.0.0.1\n")
        api.request("POST", "/api/v1/nodes", json={"metadata": {"name": MACHINE}})
        # The API server taints a new machine as not ready.
        api.request(
            "PATCH", f"/api/v1/nodes/{MACHINE}", json={"spec": {"taints": []}}, headers=MERGE
        )

    def pods(self) -> dict[str, Any]:
        pods = self._api.request("GET", f"{API}/pods")["items"]
        return {pod["metadata"]["name"]: pod for pod in pods}

    def reconcile(self) -> None:
        """Start new pods, stop deleted pods, and report the status of the others."""
        for name, pod in self.pods().items():
            path, container = f"{API}/pods/{name}", self._containers.get(pod["metadata"]["uid"])
            if "deletionTimestamp" in pod["metadata"]:
                if container:
                    container.process.terminate()
                    container.process.wait(30)
                    self._containers.pop(pod["metadata"]["uid"]).kill()
                options = {
                    "gracePeriodSeconds": 0,
                    "preconditions": {"uid": pod["metadata"]["uid"]},
                }
                self._api.http.request("DELETE", path, json=options)
            elif "nodeName" not in pod["spec"]:
                binding = {"metadata": {"name": name}, "target": {"name": MACHINE}}
                self._api.request("POST", f"{path}/binding", json=binding)
            elif container is None:
                self._containers[pod["metadata"]["uid"]] = self._start(pod)
            elif (status := _status(pod, container)) != container.reported:
                self._api.request("PATCH", f"{path}/status", json={"status": status}, headers=MERGE)
                container.reported = status

    def execute(self, name: str, script: str, stdin: bytes = b"") -> bytes:
        """Run a shell script in a pod, like ``kubectl exec``, and return its output."""
        pod = self.pods()[name]
        container = self._containers[pod["metadata"]["uid"]]
        user = pod["spec"]["securityContext"]["runAsUser"]
        enter = f"nsenter -t {container.process.pid} --net --mount -S {user} -G {user} sh -ec"
        return subprocess.run(
            [*enter.split(), script],
            env=container.environment,
            input=stdin,
            stdout=subprocess.PIPE,
            check=False,
        ).stdout

    def close(self) -> None:
        for container in self._containers.values():
            container.kill()

    def _start(self, pod: Any) -> Container:
        spec, name, slot = pod["spec"], pod["metadata"]["name"], self._free.pop()
        (container,), user = spec["containers"], spec["securityContext"]["runAsUser"]
        address = self._network.hosts[slot]
        if "subdomain" in spec:
            self._hosts[f"{name}.{spec['subdomain']}.{NAMESPACE}.svc"] = address
            lines = [f"{ip} {host}\n" for host, ip in self._hosts.items()]
            (self._directory / "hosts").write_text("".join(["127.0.0.1 localhost\n", *lines]))
            (self._directory / "hosts").replace(self._directory / "etc/hosts")
        fields = {"metadata.name": name, "spec.nodeName": MACHINE, "status.hostIP": GATEWAY}
        environment = IMAGE_ENVIRONMENT | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "KUBERNETES_SERVICE_HOST": GATEWAY,
            "KUBERNETES_SERVICE_PORT": str(self._api.port),
        }
        for variable in container.get("env", ()):
            field = variable.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
            environment[variable["name"]] = fields[field] if field else variable.get("value", "")
        command = [
            re.sub(r"\$\((\w+)\)", lambda match: environment[match[1]], word)
            for word in container["command"] + container.get("args", [])
        ]
        volumes = {volume["name"]: self._volume(pod, volume) for volume in spec["volumes"]}
        script = [f"mount --bind {self._directory}/etc /etc"]
        script += [f"mount -t tmpfs none {path}" for path in ("/var/lib", "/run")]
        # Mount /tmp last, because it hides the sources of the other mounts.
        for mount in sorted(container["volumeMounts"], key=lambda m: m["mountPath"] == "/tmp"):
            source, target = volumes[mount["name"]], mount["mountPath"]
            os.chown(source, user, user)
            if ROOT.is_relative_to(target):  # The pod runs the code of this checkout.
                inside = source / ROOT.relative_to(target)
                script += [f"mkdir -p {inside}", f"mount --bind {ROOT} {inside}"]
            script += [f"mkdir -p {target}", f"mount --rbind {source} {target}"]
        become = f"setpriv --reuid {user} --regid {user} --clear-groups --pdeathsig KILL"
        script.append(f"exec {become} {shlex.join(command)}")
        with (self._directory / f"{name}.log").open("a") as log:
            process = subprocess.Popen(
                [*self._network.at(slot), "unshare", "--mount", "sh", "-ec", "\n".join(script)],
                cwd="/",
                env=environment,
                stdout=log,
                stderr=log,
                process_group=0,
            )
        return Container(process, address, environment)

    def _volume(self, pod: Any, volume: Any) -> Path:
        owner, files = pod, {}
        if claim := volume.get("persistentVolumeClaim"):
            owner = self._api.request("GET", f"{API}/persistentvolumeclaims/{claim['claimName']}")
        elif secret := volume.get("secret"):
            data = self._api.request("GET", f"{API}/secrets/{secret['secretName']}")["data"]
            files = {key: base64.b64decode(value).decode() for key, value in data.items()}
        elif "projected" in volume:
            path = f"{API}/serviceaccounts/{pod['spec']['serviceAccountName']}/token"
            files = {
                "token": self._api.request("POST", path, json={"spec": {}})["status"]["token"],
                "ca.crt": (self._api.directory / "apiserver.crt").read_text(),
                "namespace": NAMESPACE,
            }
        directory = self._directory / f"{owner['metadata']['uid']}-{volume['name']}"
        directory.mkdir(exist_ok=True)
        for name, text in files.items():
            (directory / name).write_text(text)
        return directory


def _status(pod: Any, container: Container) -> dict[str, Any]:
    if (code := container.process.poll()) is not None:
        assert (pod["spec"]["restartPolicy"], code) == ("Never", 0), pod["metadata"]["name"]
        return {"phase": "Succeeded", "conditions": []}
    probe = pod["spec"]["containers"][0].get("readinessProbe")
    # The probe's initial delay is ignored, because this DNS has no cache to wait for.
    is_ready = _passes(probe, container.address) if probe else _has_started(container)
    conditions = [{"type": "Ready", "status": str(is_ready)}]
    return {"phase": "Running", "podIP": container.address, "conditions": conditions}


def _has_started(container: Container) -> bool:
    """Return True once the mounts are in place, after which the process gives up root."""
    return Path(f"/proc/{container.process.pid}").stat().st_uid != 0


def _passes(probe: Any, address: str) -> bool:
    with suppress(OSError, httpx2.TransportError):
        if get := probe.get("httpGet"):
            url = f"http://{address}:{get['port']}{get['path']}"
            return httpx2.get(url, timeout=1, verify=False).is_success
        socket.create_connection((address, probe["tcpSocket"]["port"]), timeout=1).close()
        return True
    return False
