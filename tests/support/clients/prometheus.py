"""Run Debian's Prometheus as a process, with targets for it to scrape."""

import json
import threading
import urllib.error
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import TracebackType
from typing import Any, Self
from urllib.parse import quote

from tests.support.clients.program import SHUTDOWN_POLL_S, Program
from tests.support.downloads import installed
from tests.support.ports import free_ports
from tests.support.waiting import TIMEOUT_S

GLOBAL = "global: {scrape_interval: 200ms, scrape_timeout: 200ms}\n"


class Prometheus(Program):
    """A Prometheus server with the given scrape configurations."""

    def __init__(self, directory: Path, scrape_configs: str) -> None:
        (port,) = free_ports(1)
        self._url = f"http://127.0.0.1:{port}"
        command = [
            installed("prometheus", "prometheus"),
            f"--config.file={directory / 'prometheus.yml'}",
            f"--storage.tsdb.path={directory / 'data'}",
            f"--web.listen-address=127.0.0.1:{port}",
        ]
        super().__init__(directory, command)
        (directory / "prometheus.yml").write_text(f"{GLOBAL}scrape_configs:\n{scrape_configs}")

    def targets(self, job: str, label: str = "id") -> dict[str, str]:
        """Return the health (``up`` or ``down``) of a job's targets, keyed by a label."""
        return {each["labels"][label]: each["health"] for each in self._active(job)}

    def discovered(self, job: str) -> list[dict[str, str]]:
        """Return the labels of a job's targets before relabeling."""
        return [each["discoveredLabels"] for each in self._active(job)]

    def value(self, query: str) -> list[tuple[dict[str, str], str]]:
        """Return the labels and the value of each result of a PromQL query."""
        result = self._get(f"/api/v1/query?query={quote(query)}")["result"]
        return [(each["metric"], each["value"][1]) for each in result]

    def is_ready(self) -> bool:
        try:
            urllib.request.urlopen(f"{self._url}/-/ready", timeout=2).close()
        except urllib.error.HTTPError as error:
            error.close()
            return False
        except OSError:
            return False
        return True

    def _active(self, job: str) -> list[Any]:
        active = self._get("/api/v1/targets?state=active")["activeTargets"]
        return [each for each in active if each["scrapePool"] == job]

    def _get(self, path: str) -> Any:
        with urllib.request.urlopen(self._url + path, timeout=TIMEOUT_S) as response:
            return json.load(response)["data"]


class Scraped:
    """A context manager that runs an HTTP server with one metric."""

    def __enter__(self) -> Self:
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), _Metrics)
        self.port: int = self._server.server_address[1]
        self._thread = threading.Thread(target=self._server.serve_forever, args=(SHUTDOWN_POLL_S,))
        self._thread.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()


class _Metrics(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = b"orders_served 42\n"
        self.send_response(200)
        self.send_header("Content-Type", "text/plain; version=0.0.4")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *arguments: object) -> None:
        pass
