"""An ordinary Python gRPC client that contains no Waypost-specific code.

Each input line is a number of calls to make, and a "|" before each of their session headers. The
program prints the provider that served each call.
"""

import json
import sys

import grpc


def main() -> None:
    with grpc.insecure_channel(sys.argv[1]) as channel:
        method = channel.unary_unary("/test.Echo/Who")
        for line in sys.stdin:
            counts: dict[str, int] = {}
            count, *sessions = line.strip().split("|")
            metadata = [("session", value) for value in sessions]
            for _ in range(int(count)):
                try:
                    response = method(b"", timeout=5, metadata=metadata).decode()
                except grpc.RpcError as error:
                    response = f"{error.code().name}: {error.details()}"
                counts[response] = counts.get(response, 0) + 1
            print(json.dumps(counts), flush=True)


if __name__ == "__main__":
    main()
