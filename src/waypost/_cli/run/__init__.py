"""The ``waypost run`` and ``waypost register`` commands.

For ``waypost run orders -- CMD``:

1. ``command`` reads the options, and the program's table if there is a ``--file``.
2. ``launch`` prepares the program's variables, and opens the ports of its upstreams.
3. ``process`` starts the program, and ends in the same way as it does.
4. Meanwhile, ``provider`` keeps the instance registered, and drains it on a signal.

``register`` takes only the last step, for a fixed address.

Any time that passes before the program starts prolongs every restart. That is why ``provider`` and
``one_off`` are modules of their own, and why many imports are lazy.
"""
