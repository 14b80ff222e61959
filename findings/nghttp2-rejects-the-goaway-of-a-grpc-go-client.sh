#!/usr/bin/env bash
# nghttp2 treats the normal close of a grpc-go channel as a protocol error.
#
# Versions: grpc-go 1.85.0, and ngh2 0.3.0, which wraps nghttp2. The script needs Go.
#
# The last stream id in a GOAWAY refers to the streams that the receiver has opened (RFC 9113, section
# 6.8), so a client without server push would send 0. grpc-go sends the id of its own last stream, which
# is odd. nghttp2 rejects that, and ends the connection with PROTOCOL_ERROR. No call fails, but a server
# that logs or counts protocol errors reports one for every Go client that closes its channel.
#
# Observed after one successful call:
#   PROTOCOL_ERROR: GOAWAY: invalid last_stream_id
set -euo pipefail
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check ngh2==0.3.0

cat > main.go <<'GO'
package main

import (
	"context"
	"log"
	"os"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	health "google.golang.org/grpc/health/grpc_health_v1"
)

func main() {
	channel, err := grpc.NewClient(os.Args[1], grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err == nil {
		_, err = health.NewHealthClient(channel).Check(context.Background(), &health.HealthCheckRequest{})
	}
	if err != nil {
		log.Fatal(err)
	}
	channel.Close()
}
GO
(go mod init client && go get google.golang.org/grpc@v1.85.0 && go build -mod=mod) 2> go.log || { cat go.log; exit 1; }

venv/bin/python - <<'PYTHON'
import socket
import subprocess

import ngh2

listener = socket.create_server(("127.0.0.1", 0))
client = subprocess.Popen(["./client", f"127.0.0.1:{listener.getsockname()[1]}"])
connection, server = listener.accept()[0], ngh2.Connection(ngh2.Role.SERVER)
connection.settimeout(30)
server.initiate_connection()
connection.sendall(server.data_to_send())
closed = None
while closed is None:
    assert (data := connection.recv(65_536)), "The connection has ended without an error."
    server.receive_data(data)
    for event in server.events():
        if isinstance(event, ngh2.DataReceived) and event.end_stream:
            server.send_response(1, [(b":status", b"200"), (b"content-type", b"application/grpc")])
            server.send_data(1, bytes(5))
            server.send_trailers(1, [(b"grpc-status", b"0")])
    output = server.data_to_send()
    closed = next((each for each in server.events() if isinstance(each, ngh2.ConnectionClosed)), None)
    if closed is None:
        connection.sendall(output)
seen = f"{ngh2.ErrorCode(closed.error_code).name}: {closed.debug_data.decode()}"
print(seen)
assert (client.wait(), seen) == (0, "PROTOCOL_ERROR: GOAWAY: invalid last_stream_id")
PYTHON
