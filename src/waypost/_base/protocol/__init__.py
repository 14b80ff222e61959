"""Messages, commands and formats that the client and the server share.

A client sends the messages in ``native``, and a write among them carries commands for the log.
``access`` says who may do so. A consumer then uses ``routing`` to learn which instances get calls,
``calls`` to address one of them, and ``reports`` to count the result.

The encodings are stored and sent between builds, so tags and fields never change their names or
their order. ``versioned`` shows how to add one.
"""
