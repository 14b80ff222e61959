"""The payments service (gRPC) charges for orders. Version 2.0 has a bug, for the tutorial.

The messages are JSON, so that the example needs no code generator. Generated stubs and servicers
use Waypost in the same way.
"""

import json
import random
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
from release import INSTANCE, VERSION

import waypost

Message = dict[str, Any]


def encode(message: Message) -> bytes:
    return json.dumps(message).encode()


def decode(data: bytes) -> Message:
    return json.loads(data)


def charge(request: Message, context: grpc.ServicerContext) -> Message:
    if VERSION == "2.0" and random.random() < 0.3:
        context.abort(grpc.StatusCode.INTERNAL, "The card processor rejected the request.")
    # A real service would pass the order to its card processor as an idempotency key.
    return {"id": f"payment-{request['order']}"}


def main() -> None:
    methods = {"Charge": grpc.unary_unary_rpc_method_handler(charge, decode, encode)}
    handler = grpc.method_handlers_generic_handler("shop.Payments", methods)
    server = grpc.server(ThreadPoolExecutor(4), handlers=[handler])
    port = server.add_insecure_port("127.0.0.1:0")
    waypost.grpc.serve(server, "payments", port=port, id=INSTANCE, version=VERSION)


if __name__ == "__main__":
    main()
