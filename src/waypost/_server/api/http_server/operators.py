"""Serve the operator socket, a Unix socket for local administration.

Only root and the user that runs the node may use the socket. See ``_base/net/operator_socket.py``
for how the socket is created and how its users are identified.
"""

import asyncio
import contextlib
import os
from pathlib import Path
from typing import Final, cast

from waypost._base.net.host_port import join_host_port, split_host_port
from waypost._base.net.operator_socket import (
    CONNECTION_STRING_REQUEST,
    SOCKET_FILE,
    bind_socket,
    link_socket,
    operator_at,
)
from waypost._base.protocol.access.connection_string import connection_text
from waypost._server.api.http_server.connection import HttpConnection
from waypost._server.api.http_server.server import HttpServer
from waypost._server.pki.operator_token import operator_token
from waypost._server.registry.auth.principals import SOCKET, OperatorPrincipal
from waypost._server.registry.node import Node

_ANY: Final = {"0.0.0.0": "127.0.0.1", "::": "::1"}


class OperatorServer:
    def __init__(self, node: Node, native_address: str, http: HttpServer | None) -> None:
        self.node = node
        self.http = http
        host, self._port = split_host_port(native_address)
        self._host = _ANY.get(host, host)
        self._server: asyncio.Server | None = None
        self._files: list[Path] = []

        # The name of the symlink that this node has created, or "" if it has none.
        self.link_name = ""

    async def start(self, data_dir: str, *, is_default: bool) -> None:
        """Listen on the operator socket in ``data_dir``.

        With ``is_default``, also create a link to it, so that commands use this node by default.
        """
        self._files = [Path(data_dir) / SOCKET_FILE]
        self._server = await asyncio.get_running_loop().create_unix_server(
            lambda: _FirstBytes(self), sock=bind_socket(data_dir)
        )
        link = link_socket(data_dir, self._host) if is_default else None
        if link:
            self._files.append(link)
            self.link_name = link.name

    def connection_string(self, uid: int) -> str:
        """Return a connection string with an operator token for the given user id."""
        token = operator_token(self.node.operator_keys[0], uid)
        return connection_text(
            token, [join_host_port(self._host, self._port)], self.node.fingerprint
        )

    def stop(self) -> None:
        if self._server is not None:
            self._server.close()
        for path in self._files:
            with contextlib.suppress(OSError):  # The file system may be read-only.
                path.unlink()


class _FirstBytes(asyncio.Protocol):
    """A protocol that detects the type of a request from the first bytes of the connection.

    The operator socket accepts both HTTP requests and requests for a connection string.
    """

    def __init__(self, server: OperatorServer) -> None:
        self._server = server
        self._transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        server = self._server
        transport = self._transport
        uid = operator_at(transport.get_extra_info("socket"))

        if uid is not None and data.startswith(CONNECTION_STRING_REQUEST):
            # A client that came through a symlink sends its name. A name other than this node's
            # means that the link is stale, so the client gets no token.
            link_name = os.fsdecode(data.removeprefix(CONNECTION_STRING_REQUEST))
            if link_name in ("", server.link_name):
                transport.write(server.connection_string(uid).encode())
            transport.close()
        elif uid is not None and server.http is not None:
            operator = OperatorPrincipal(server.node.writes, protocol=SOCKET, uid=uid)
            connection = HttpConnection(server.http.connections, operator=operator)
            transport.set_protocol(connection)
            connection.connection_made(transport)
            connection.data_received(data)
        else:
            transport.close()
