"""Runs a node's replicated log on a real disk, network and clock, or on etcd.

``waypost._consensus`` decides what happens to the log, but performs no I/O. Every event, whether a
request, a peer's message, a timer or a finished disk write, takes the same path:

1. ``MemberEngine``, the interface for the rest of the server, passes it to ``MemberRunner.feed``.
2. ``feed`` passes it to the consensus ``Member``, and then runs the ``Driver``.
3. The driver has the runner send messages and queue writes for the ``disk_thread``. It passes the
   committed entries and the results of requests to the node, which is the engine's ``sink``.
4. The runner sets the timer (``member_time``), and starts a snapshot if one is due
   (``state_snapshots``).

In a failover, the event is ``peer_ended`` or the timer. The runner logs each new leader in
``before_status_change``, and tells the node in ``after_status_change``.

The log is on the disk if the node has a ``Storage``, and otherwise in memory. In an epoch with an
external log, it is in ``etcd``, and a node with a disk keeps a copy.
"""
