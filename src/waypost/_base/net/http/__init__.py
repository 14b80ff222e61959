"""HTTP messages and connections, for both sides of HTTP/1.1 and HTTP/2.

As in HTTP/2, a stream is one request and its response, here on a connection of any version. A
message travels in *parts*, each of which holds what one read has delivered: the head (the first
line and the headers), some data, or the end. A stream sends one message, and passes the parts of
the other to its receiver. ``stream`` has that interface, and knows no version of HTTP.

- In HTTP/1.1, ``h1_server`` or ``h1_client`` passes each read to ``h1_parsers``, and delivers the
  resulting parts to the current stream's receiver. ``h1_codec`` encodes the parts that it sends.
- In HTTP/2, ``h2_connection`` does both for many streams at once. Its subclasses ``h2_server`` and
  ``h2_client`` add what depends on the role.

``grpc`` and ``connect`` have the formats that those protocols add to HTTP. The registry's own HTTP
server shares only ``request_parser``.
"""
