"""The frames and messages of the native protocol, and the commands of the replicated log.

``frames`` splits a connection's bytes, and ``wire`` has the frame kinds and a consumer's messages.
A write's body is a list of ``commands``, which the node passes to the log, and whose outcomes it
returns in a message of ``provider_wire``. The other modules have the messages of one feature each,
so that a consumer does not import them.
"""
