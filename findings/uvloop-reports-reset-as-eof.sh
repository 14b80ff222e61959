#!/usr/bin/env bash
# uvloop 0.21.0 on Linux: if data and a TCP reset are both waiting when the loop polls a socket, the
# protocol gets the data and then a normal end of input. A broken transfer therefore looks complete.
#
# Observed: reading to the end returns the data with uvloop 0.21.0, and raises ConnectionResetError
# with uvloop 0.24.0.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3.11 -m venv "$folder"
export PATH="$folder/bin:$PATH"
program='
import asyncio, socket, struct, uvloop
async def main():
    listener = socket.create_server(("127.0.0.1", 0))
    reader, writer = await asyncio.open_connection(*listener.getsockname())
    with listener.accept()[0] as peer:
        peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        peer.send(b"part")
    try:
        print((await reader.read()).decode())
    except ConnectionResetError:
        print("reset")
uvloop.run(main())
'
pip install --quiet uvloop==0.21.0
old=$(python -c "$program")
pip install --quiet uvloop==0.24.0
new=$(python -c "$program")
echo "0.21.0: $old, 0.24.0: $new"
[ "$old $new" = "part reset" ]
