"""A stand-in for the scheduler, the kubelet and cluster DNS that runs pods as processes.

Each pod runs as its configured user in new network and mount namespaces, with its volumes at their
mount paths. A recreated pod gets a new IP address.
"""

import base64
import json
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
MACHINES = {"machine-1.example.internal": "10.77.0.251", "machine-2": "10.77.0.252"}
NAMESPACE = "registry"
API = f"/api/v1/namespaces/{NAMESPACE}"
MERGE = {"Content-Type": "application/merge-patch+json"}
CONTAINERFILE = ROOT / "deploy/Containerfile"
IMAGE_ENVIRONMENT = dict(re.findall(r"(WAYPOST_\w+)=(\S+)", CONTAINERFILE.read_text()))


class MissingSource(Exception):
    """A pod cannot start yet, because the source of a mounted file does not exist."""


@dataclass
class Container:
    process: subprocess.Popen[bytes]
    address: str
    environment: dict[str, str]
    user: int
    log: Path
    reported: object = None

    def run(self, command: list[str], stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        enter = f"nsenter -t {self.process.pid} --net --mount -S {self.user} -G {self.user}"
        return subprocess.run(
            [*enter.split(), *command],
            env=self.environment,
            input=stdin,
            stdout=subprocess.PIPE,
            check=False,
        )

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
        for name in MACHINES:
            api.request("POST", "/api/v1/nodes", json={"metadata": {"name": name}})
            # The API server taints a new machine as not ready.
            untainted = {"spec": {"taints": []}}
            api.request("PATCH", f"/api/v1/nodes/{name}", json=untainted, headers=MERGE)

    def pods(self, component: str = "") -> dict[str, Any]:
        query = {"labelSelector": component and f"app.kubernetes.io/component={component}"}
        pods = self._api.request("GET", f"{API}/pods", params=query)["items"]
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
                binding = {"metadata": {"name": name}, "target": {"name": _machine_for(pod)}}
                self._api.request("POST", f"{path}/binding", json=binding)
            elif container is None:
                with suppress(MissingSource):
                    self._containers[pod["metadata"]["uid"]] = self._start(pod)
            elif (status := _status(pod, container)) != container.reported:
                self._api.request("PATCH", f"{path}/status", json={"status": status}, headers=MERGE)
                container.reported = status

    def execute(self, name: str, script: str, stdin: bytes = b"") -> bytes:
        """Run a shell script in a pod, like ``kubectl exec``, and return its output."""
        container = self._containers[self.pods()[name]["metadata"]["uid"]]
        return container.run(["sh", "-ec", script], stdin).stdout

    def refresh_volumes(self, name: str) -> None:
        """Update the files of a pod's Secrets and ConfigMaps, as a kubelet does every minute."""
        pod = self.pods()[name]
        for volume in pod["spec"]["volumes"]:
            self._volume(pod, volume)

    def describe(self) -> str:
        """Return the state of each pod, with the end of its log."""
        return "".join(
            f"\n{name} {container.reported}\n{container.log.read_text()[-1000:]}"
            if (container := self._containers.get(pod["metadata"]["uid"]))
            else f"\n{name} has not started"
            for name, pod in self.pods().items()
        )

    def close(self) -> None:
        for container in self._containers.values():
            container.kill()

    def _start(self, pod: Any) -> Container:
        spec, name = pod["spec"], pod["metadata"]["name"]
        volumes = {volume["name"]: self._volume(pod, volume) for volume in spec["volumes"]}
        slot, machine = self._free.pop(), spec["nodeName"]
        (container,), user = spec["containers"], spec["securityContext"]["runAsUser"]
        address = self._network.hosts[slot]
        if "subdomain" in spec:
            self._hosts[f"{name}.{spec['subdomain']}.{NAMESPACE}.svc"] = address
            lines = [f"{ip} {host}\n" for host, ip in self._hosts.items()]
            (self._directory / "hosts").write_text("".join(["127.0.0.1 localhost\n", *lines]))
            (self._directory / "hosts").replace(self._directory / "etc/hosts")
        fields = {
            "metadata.name": name,
            "spec.nodeName": machine,
            "status.hostIP": MACHINES[machine],
        }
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
        return Container(process, address, environment, user, Path(log.name))

    def _volume(self, pod: Any, volume: Any) -> Path:
        owner, files = pod, {}
        secret, projected = volume.get("secret"), volume.get("projected")
        if claim := volume.get("persistentVolumeClaim"):
            owner = self._api.request("GET", f"{API}/persistentvolumeclaims/{claim['claimName']}")
        elif secret:
            data = self._api.request("GET", f"{API}/secrets/{secret['secretName']}")["data"]
            files = {key: base64.b64decode(value).decode() for key, value in data.items()}
        elif projected:
            for source in projected["sources"]:
                files |= self._projected(pod, source)
        directory = self._directory / f"{owner['metadata']['uid']}-{volume['name']}"
        directory.mkdir(exist_ok=True)
        for name, text in files.items():
            (new := directory / f".{name}").write_text(text)
            os.chown(new, 0, pod["spec"]["securityContext"]["fsGroup"])
            new.chmod((secret or projected)["defaultMode"])
            new.replace(directory / name)
        return directory

    def _projected(self, pod: Any, source: Any) -> dict[str, str]:
        if token := source.get("serviceAccountToken"):
            path = f"{API}/serviceaccounts/{pod['spec']['serviceAccountName']}/token"
            identifiers = {key: pod["metadata"][key] for key in ("name", "uid")}
            spec = {
                "audiences": [token["audience"]] if "audience" in token else [],
                "expirationSeconds": token["expirationSeconds"],
                "boundObjectRef": {"apiVersion": "v1", "kind": "Pod", **identifiers},
            }
            # The pod or its account may have been deleted since the pod was listed.
            if not (response := self._api.request("POST", path, json={"spec": spec})):
                raise MissingSource
            return {token["path"]: response["status"]["token"]}
        if "downwardAPI" in source:
            return {"namespace": NAMESPACE}
        name, (item,) = source["configMap"]["name"], source["configMap"]["items"]
        if name == "kube-root-ca.crt":
            return {item["path"]: (self._api.directory / "apiserver.crt").read_text()}
        data = self._api.request("GET", f"{API}/configmaps/{name}").get("data", {})
        if item["key"] not in data:
            raise MissingSource
        return {item["path"]: data[item["key"]]}


def _machine_for(pod: Any) -> str:
    """Return the machine that a DaemonSet has chosen, and otherwise the first one."""
    affinity = json.dumps(pod["spec"].get("affinity"))
    return max(MACHINES, key=lambda name: name in affinity)


def _status(pod: Any, container: Container) -> dict[str, Any]:
    if (code := container.process.poll()) is not None:
        assert (pod["spec"]["restartPolicy"], code) == ("Never", 0), container.log.read_text()
        return {"phase": "Succeeded", "conditions": []}
    probe = pod["spec"]["containers"][0].get("readinessProbe")
    # The probe's initial delay is ignored, because this DNS has no cache to wait for.
    is_ready = _has_started(container) and (not probe or _passes(probe, container))
    conditions = [{"type": "Ready", "status": str(is_ready)}]
    return {"phase": "Running", "podIP": container.address, "conditions": conditions}


def _has_started(container: Container) -> bool:
    """Return True once the mounts are in place, after which the process gives up root."""
    return Path(f"/proc/{container.process.pid}").stat().st_uid != 0


def _passes(probe: Any, container: Container) -> bool:
    if "exec" in probe:
        return container.run(probe["exec"]["command"]).returncode == 0
    address = container.address
    with suppress(OSError, httpx2.TransportError):
        if get := probe.get("httpGet"):
            url = f"http://{address}:{get['port']}{get['path']}"
            return httpx2.get(url, timeout=1, verify=False).is_success
        socket.create_connection((address, probe["tcpSocket"]["port"]), timeout=1).close()
        return True
    return False
