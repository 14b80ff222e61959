#!/usr/bin/env bash
# grpcio repeats a call that a GOAWAY refuses, but not one that REFUSED_STREAM refuses.
#
# Versions: grpcio 1.86.1, and ngh2 0.3.0 as the server.
#
# Both frames guarantee that the server has not processed the request (RFC 9113, section 8.7), and
# gRFC A6 names both as reasons for a transparent retry. A proxy that passes an upstream's GOAWAY on as
# REFUSED_STREAM, to keep the caller's other streams, therefore fails a call that would have survived.
#
# Observed, when the server refuses only the first request:
#   GOAWAY: OK after 2 requests
#   REFUSED_STREAM: UNAVAILABLE after 1 requests
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check grpcio==1.86.1 ngh2==0.3.0

cat > call.py <<'PYTHON'
import socket
import sys
from threading import Thread

import grpc
import ngh2

way, listener, requests = sys.argv[1], socket.create_server(("127.0.0.1", 0)), []


def serve(connection):
    http2 = ngh2.Connection(ngh2.Role.SERVER)
    http2.initiate_connection()
    while data := connection.recv(65536):
        http2.receive_data(data)
        for event in http2.events():
            if not isinstance(event, ngh2.RequestReceived):
                continue
            requests.append(number := event.stream_id)
            if len(requests) > 1:
                http2.send_response(number, [(b":status", b"200"), (b"content-type", b"application/grpc")])
                http2.send_data(number, bytes(5))
                http2.send_trailers(number, [(b"grpc-status", b"0")])
            elif way == "REFUSED_STREAM":
                http2.reset_stream(number, ngh2.ErrorCode.REFUSED_STREAM)
            else:  # A GOAWAY without an error, whose last stream id is 0.
                connection.sendall(http2.data_to_send() + b"\0\0\x08\x07" + bytes(13))
        connection.sendall(http2.data_to_send())


def accept():
    while True:
        Thread(target=serve, args=[listener.accept()[0]], daemon=True).start()


Thread(target=accept, daemon=True).start()
with grpc.insecure_channel(f"127.0.0.1:{listener.getsockname()[1]}") as channel:
    code = channel.unary_unary("/shop.Catalog/Get").future(b"", timeout=10).code()
print(f"{way}: {code.name} after {len(requests)} requests")
PYTHON
seen=$(for way in GOAWAY REFUSED_STREAM; do venv/bin/python call.py $way 2>/dev/null; done)
echo "$seen"
[ "$seen" = "GOAWAY: OK after 2 requests
REFUSED_STREAM: UNAVAILABLE after 1 requests" ]
