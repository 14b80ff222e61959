import os
import time

import grpc
from shop import status_for


def respond(request: bytes, context: grpc.ServicerContext) -> bytes:
    if status_for(request) != 200:
        context.abort(grpc.StatusCode.UNAVAILABLE, "failing")
    time.sleep(0.01)  # The simulated latency.
    return b"%d" % os.getpid()


def add_servicers(server: grpc.Server) -> None:
    methods = dict.fromkeys(("GET", "POST"), grpc.unary_unary_rpc_method_handler(respond))
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("shop", methods)])
