"""Copies bytes in both directions, for a TCP connection or after an HTTP upgrade."""

from collections.abc import Callable

from waypost._base.net.connection import Connection, Connections


class TunnelEnd(Connection):
    """A connection whose input waits for its ``Tunnel``."""

    # Called when input arrives or ends, until a tunnel takes over.
    on_input: Callable[[], None] | None = None

    def __init__(self, open_connections: Connections) -> None:
        super().__init__(open_connections)
        self.tunnel: Tunnel | None = None
        self.input = b""
        self.is_lost = False  # Whether the connection has closed.
        self.is_broken = False  # Whether the connection has ended with a reset or another error.
        # The other end, to which input is written directly, or None to use `Tunnel.copy`.
        self.sink: TunnelEnd | None = None

    @staticmethod
    def taking_over(old: Connection, unparsed: bytes) -> TunnelEnd:
        """Return the end that replaces an HTTP connection as the protocol of its transport."""
        end = TunnelEnd(old.open_connections)
        end.input = unparsed
        end.replace(old)
        return end

    def data_received(self, data: bytes) -> None:
        sink = self.sink
        if sink is not None and not sink.transport.is_closing():
            sink.transport.write(data)  # This does the work of ``Tunnel.copy`` in half the time.
            if sink.is_full:
                self.set_reading(False)
        else:
            self.input += data
            self._notify()

    def eof_received(self) -> bool:
        if self.was_reset():
            self.is_broken = True
            return False
        self.has_eof = True
        self._notify()
        return self.transport.can_write_eof()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self.is_lost = True
        if exc is not None and not self.has_eof:
            self.is_broken = True
        self._notify()
        self.tunnel = None
        self.sink = None

    def on_writable(self) -> None:
        self._notify()

    def _notify(self) -> None:
        """Let the tunnel copy. Without one, pause while input waits, and call ``on_input``."""
        if self.tunnel is None:
            self.set_reading(not self.input)
            if self.on_input is not None:
                self.on_input()
        else:
            self.tunnel.copy()


class Tunnel:
    """Passes the data, the half-close or the reset of each end to the other end.

    A subclass can inspect the bytes by overriding ``observe``. If nothing needs to see them,
    ``start_unobserved`` is faster, because each end then writes directly to the other, as its sink.
    """

    def __init__(self, client: TunnelEnd, server: TunnelEnd) -> None:
        self._client = client
        self._server = server

    def start(self) -> None:
        self._client.tunnel = self
        self._server.tunnel = self
        self.copy()

    def start_unobserved(self) -> None:
        """Start to copy without calls of ``observe`` for the data."""
        self.stop_observing_data()
        self.start()

    def stop_observing_data(self) -> None:
        """Let each end write its further data directly. ``observe`` still sees how they end."""
        self._client.sink = self._server
        self._server.sink = self._client

    def observe(self, client: TunnelEnd, server: TunnelEnd, /) -> None:
        """Look at the new input and the state of both ends, before they are passed on."""

    def pass_end(self, origin: TunnelEnd, sink: TunnelEnd) -> None:
        """End a connection in the way in which the other one has ended."""
        if origin.is_broken:
            sink.reset()
        else:
            sink.close()

    def copy(self) -> None:
        """Write the input of each end to the other end, and then pass on how it has ended."""
        self.observe(self._client, self._server)
        for origin, sink in (self._client, self._server), (self._server, self._client):
            if data := origin.input:
                origin.input = b""
                sink.write(data)
            if origin.is_reading == sink.is_full:
                origin.set_reading(not sink.is_full)

            if sink.transport.is_closing():
                continue
            if origin.is_broken or origin.is_lost:
                self.pass_end(origin, sink)
            elif origin.has_eof:
                if not sink.has_eof and sink.transport.can_write_eof():
                    sink.write_eof()
                else:
                    sink.close()
