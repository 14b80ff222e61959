"""Deployed applications: keep their records, and compare them with what runs.

A deploy writes an application's record, whose *placements* each say how one program should run on
one machine. A replica that has stopped becomes a problem in these steps:

1. ``ApplicationOperations.handle`` in ``operations`` has written the record to the log.
2. About once a second, ``PlacementStates.update`` in ``placements`` compares each placement with
   the instances and runs in the catalog, and decides its state, such as "missing".
3. If the difference lasts for ``GRACE_NS``, ``placements`` reports the problem ``ReplicaMissing``
   or ``ReplicaUnrecorded``. That constant is in ``programs``, whose problems it delays too.
4. ``ApplicationOperations.listed`` gives the same comparison to ``waypost ps`` and the console.

The other modules:

- ``programs`` decides the states of workers and jobs, with their crash loops and their problems,
  such as ``WorkerDown`` and ``JobFailed``. A service's state is in ``features/diagnostics/``, where
  ``crashes.py`` also counts the failed starts of its replicas.
- ``singletons`` tells a singleton's active replica from its standbys, and ``missed_runs`` finds the
  scheduled runs that have not started.
- ``standings`` tells a running program whether a later deploy has superseded it, and reports
  ``ProgramStopped`` and ``MountLost``.

The parts in other layers:

- ``_base/protocol/native/``: ``applications.py`` has the record and its limits, and
  ``application_requests.py`` validates a write. ``placements.py`` has the rows of ``waypost ps``,
  ``programs.py`` the states of workers and jobs, and ``standing.py`` a program's request.
- ``catalog/configuration/``: ``applications.py`` stores the records, ``runs.py`` the runs, and
  ``due_runs.py`` the times of the next ones.
- ``api/native/``: ``admin_requests.py`` receives a record, ``lookups.py`` serves the lists, and
  ``handler.py`` the standings. ``api/rest/console_handlers.py`` serves the console, whose pages are
  ``api/rest/console/applications.js`` and ``api/rest/console/programs.js``.
- ``_cli/ps.py`` and ``_cli/lists.py`` print the placements, and the workers and jobs.
- ``_apps/deploy/planning/record_writer.py`` writes the record during a deploy.
  ``_apps/run/runs.py`` reports a run, and ``_apps/run/standing.py`` stops a superseded program.
"""
