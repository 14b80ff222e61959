"""Prints what happens to the instance of ``waypost run`` or ``waypost register``."""

from contextlib import suppress

import click
import msgspec

from waypost._base.net.host_port import join_host_port
from waypost._base.os.terminal import visible
from waypost._base.protocol.native.provider_wire import Drained
from waypost._cli import output
from waypost._cli.options import is_json_chosen
from waypost._client.lifecycle.server import Events, announcement
from waypost.model import Instance


class _Printer(Events):
    def __init__(self, *, is_json: bool, is_on_stderr: bool) -> None:
        self._is_json = is_json
        self._is_on_stderr = is_on_stderr  # JSON always goes to stdout.

    def drained(self, instance: Instance, result: Drained) -> None:
        self._print("drained", instance, _drained_text(result))

    def deregistered(self, instance: Instance, crash: str) -> None:
        text = f"Deregistered, because {crash}." if crash else "Deregistered."
        self._print("deregistered", instance, text)

    def _print(self, event: str, instance: Instance, text: str) -> None:
        """Print an event, ignoring write errors so that a closed pipe is not fatal."""
        with suppress(OSError):
            if self._is_json:
                output.print_json({"event": event, **msgspec.structs.asdict(instance)})
            else:
                click.echo(visible(text), err=self._is_on_stderr)


class RunPrinter(_Printer):
    def __init__(self) -> None:
        # The program owns stdout, so print JSON there only if --json asks for it.
        super().__init__(is_json=is_json_chosen(), is_on_stderr=True)

    def registered(self, instance: Instance, library: str) -> None:
        self._print("registered", instance, announcement(instance, library))


class RegisterPrinter(_Printer):
    def __init__(self, *, is_permanent: bool) -> None:
        super().__init__(is_json=not output.is_for_people(), is_on_stderr=False)
        self._is_permanent = is_permanent

    def registered(self, instance: Instance, library: str) -> None:  # noqa: ARG002
        if self._is_permanent:
            duration = "permanently. Use 'waypost deregister' to remove it."
        else:
            duration = "until this command exits."

        address = join_host_port(instance.host, instance.port)
        text = f"Registered {instance.service}/{instance.id} at {address} {duration}"
        self._print("registered", instance, text)


def _drained_text(result: Drained) -> str:
    if result.is_last:
        return "Drained at once, because no other instance can take calls."

    confirmation = output.confirmation_text(result.watchers, result.unseen, result.unreached)
    if result.connections:
        connections = output.count_text(result.connections, "open connection")
        return f"Draining, {confirmation}, with {connections}."
    return f"Drained, {confirmation}."
