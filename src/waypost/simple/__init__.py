"""A simple, blocking API that treats a service as a name and a provider as a URL.

In the provider's process::

    registry = ServiceRegistry()
    ServiceProvider("orders", "http://127.0.0.1:9001", registry).start()

In the consumer's process::

    consumer = ServiceConsumer("orders")
    url = consumer.get_service_url()
    print(consumer.call_service(url).text)

All three classes are thread-safe. They are built on ``waypost.connect``, which also offers health
states, draining, watches and asyncio support.
"""

from waypost.simple._call import RequestOptions
from waypost.simple._consumer import ServiceConsumer
from waypost.simple._provider import ServiceProvider
from waypost.simple._registry import ServiceRegistry

__all__ = ["RequestOptions", "ServiceConsumer", "ServiceProvider", "ServiceRegistry"]
