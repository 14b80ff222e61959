"""The part of ``waypost deploy`` that runs on the user's side, and sends requests to machines.

``prepare_deploy`` in ``preparation`` takes the first two steps, and ``Deploy`` in ``coordinator``
takes the third:

1. ``fleet`` locks and surveys the machines, and ``record`` reads the application's history.
2. ``plan`` turns both into one ``Step`` for each program, and ``safeguards`` may refuse them.
3. ``schedule`` lets the steps take turns. ``procedures`` performs each, and ``record_writer``
   records it.

A machine is *absent* if the record gives it programs, but it is not in this deploy.

A one-time job runs once for each *job key*, which is its version or else the release folder and
the round (``job_rounds``). ``record.successes[job][key]`` lists the machines on which it succeeded.
"""
