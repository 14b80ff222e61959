"""The payments service (gRPC) charges for orders. Version 2.0 has a bug, to show a rollback."""

import os
import random
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
from release import VERSION

messages, services = grpc.protos_and_services("payments.proto")


class Payments(services.PaymentsServicer):
    def Charge(self, request: Any, context: grpc.ServicerContext) -> Any:  # noqa: N802
        if VERSION == "2.0" and random.random() < 0.3:
            context.abort(grpc.StatusCode.INTERNAL, "The card processor rejected the request.")
        # A real service would pass the order to its card processor as an idempotency key.
        return messages.Payment(id=f"payment-{request.order}")


def main() -> None:
    server = grpc.server(ThreadPoolExecutor(4))
    services.add_PaymentsServicer_to_server(Payments(), server)
    server.add_insecure_port(f"127.0.0.1:{os.environ.get('PORT', '0')}")
    server.start()
    server.wait_for_termination()


if __name__ == "__main__":
    main()
