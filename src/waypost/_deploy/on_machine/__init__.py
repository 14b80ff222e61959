"""The part of ``waypost deploy`` that runs as root on each machine.

``machine`` has the requests. ``survey`` reads and checks the release folder. ``installation`` moves
the units between ``trial_units``, ``accepted_programs`` and ``leftovers``, with the settings from
``replica_settings`` and ``volumes``. ``neighbors`` keeps programs away from each other's ports.

On the first machine, ``registry`` applies the file in the stages of ``stages``, and judges new
versions through ``rollouts`` and ``verdicts``.
"""
