"""Sends the load and traffic reports of a server's worker processes to the registry.

The workers only measure. This module runs in the process that has registered their instance, and
adds the instance's name and id to each report.
"""

import asyncio
from typing import NamedTuple

import msgspec

from waypost._balance.load_weights import REPORT_S
from waypost._client.core import ClientCore
from waypost._client.provider.registration import Registration
from waypost._lifecycle.messages import Report
from waypost._lifecycle.observed_worker import Worker
from waypost._lifecycle.settings import InstanceSettings
from waypost._protocol.native import wire
from waypost.model import LoadReport


class Destination(NamedTuple):
    """The client that sends the reports, and the instance that they describe."""

    core: ClientCore
    registration: Registration


class ReportForwarder:
    """Forwards the reports of one server's workers.

    Attributes:
        destination: Where the reports go, or None until the instance is registered.
        sends_load: False if the instance's load is reported from another source than its workers.
    """

    def __init__(self) -> None:
        self.destination: Destination | None = None
        self.sends_load = True
        self._load_interval_s = REPORT_S
        """The time between two load reports, as the registry has last requested it."""

    def report_to(self, core: ClientCore, registration: Registration) -> None:
        """Send all further reports through this client, as those of this instance."""
        self.destination = Destination(core, registration)
        if core.traffic is not None:
            core.traffic.source = "provider"

    def forward(self, worker: Worker, report: Report, own_settings: InstanceSettings) -> None:
        """Send a report, and poll a busy worker again when its next load report is due.

        ``own_settings`` are those of this process, which apply where the worker has none.
        """
        if self.destination is None:
            return

        core, registration = self.destination
        traffic = core.traffic
        instance = registration.instance
        if traffic is not None and report.counts:
            version = own_settings.with_hook(worker.state.settings).get("version", "")
            row = instance.service, instance.id, version
            traffic.tally.add_all(row, report.counts, report.routes)
            traffic.schedule()

        if report.load is not None:
            if self.sends_load:
                self._send_load(core, registration, report.load)
            worker.poll_later(self._load_interval_s)

    def _send_load(self, core: ClientCore, registration: Registration, load: LoadReport) -> None:
        connection = core.channel.connection
        if connection is None or connection.is_silent:
            return

        instance = registration.instance
        load = msgspec.structs.replace(load, service=instance.service, id=instance.id)
        response = connection.start_request(wire.LOAD, wire.encode(load))
        response.add_done_callback(self._set_load_interval)

    def _set_load_interval(self, response: "asyncio.Future[bytes]") -> None:
        """Read the response to a load report, which is the milliseconds until the next one."""
        if not response.cancelled() and response.exception() is None:
            self._load_interval_s = wire.decode_number(response.result()) / 1000
