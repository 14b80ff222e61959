"""Sends marked Celery tasks to the workers in their lane.

A worker in a lane consumes ``QUEUE~LANE`` instead of each of its queues, and registers those names
as its tags. A publisher sends a marked task to such a queue if an instance in the lane has its tag,
and otherwise to the shared queue. A task's ``baggage`` header carries the mark in both cases.
"""

from importlib import import_module
from typing import Any

from waypost._calls.balancer import CallRouter
from waypost._client.settings.lanes import context_lane, mark_of
from waypost._protocol.calls.baggage import BAGGAGE_HEADER, lane_in
from waypost.model import lane_name, split_lane


def mark_published_tasks(app: Any, service: str, router: CallRouter) -> None:
    """Make an application mark the tasks that it sends, and route them to a service's lanes."""
    send_task = app.send_task  # Every way of sending a task ends in this method.

    def send_marked(
        name: str, args: Any = None, kwargs: Any = None, *more: Any, **options: Any
    ) -> Any:
        headers: dict[str, Any] = options.get("headers") or {}
        mark = mark_of(headers.get(BAGGAGE_HEADER) or "", router.own_lane)
        if mark is None:
            return send_task(name, args, kwargs, *more, **options)
        options["headers"] = {**headers, BAGGAGE_HEADER: mark.baggage}
        ordinary = router.route_to(service).service.ready_blocking()
        if mark.lane in ordinary.lanes and (queue := _queue_of(app, name, args, kwargs, options)):
            own = _lane_queue(queue, mark.lane)
            records = ordinary.for_lane(mark.lane).ready_blocking().records
            if any(own.name in record.instance.tags for record in records):
                options.update(queue=own, exchange="", routing_key=own.name, exchange_type="direct")
        with mark:
            return send_task(name, args, kwargs, *more, **options)

    app.send_task = send_marked


def _queue_of(app: Any, name: str, args: Any, kwargs: Any, options: dict[str, Any]) -> Any:
    """Return the queue to which Celery would send a task, or None if only the broker knows it."""
    route = (options.get("router") or app.amqp.router).route(
        dict(options), options.get("route_name") or name, args, kwargs, options.get("task_type")
    )
    queue, exchange, key = route.get("queue"), route.get("exchange"), route.get("routing_key")
    if queue is not None and not (exchange and key):
        return queue
    binding = getattr(exchange, "name", exchange), key
    queues = filter(None, (queue, *app.amqp.queues.values()))
    return next(
        (q for q in queues if (getattr(q.exchange, "name", ""), q.routing_key) == binding), None
    )


def _lane_queue(queue: Any, lane: str) -> Any:
    """Return a lane's counterpart of a queue. It is bound to none of the shared exchanges."""
    if split_lane(queue.name)[1] == lane:
        return queue
    kombu, name = import_module("kombu"), lane_name(queue.name, lane)
    return kombu.Queue(
        name,
        kombu.Exchange(name),
        name,
        queue_arguments=queue.queue_arguments,
        max_priority=queue.max_priority,
    )


def serve_in_lane(app: Any, lane: str) -> None:
    """Run each task in the lane of its mark, and confine a worker in ``lane`` to its own queues."""
    signals = import_module("celery.signals")

    def starting(task: Any, **_: object) -> None:
        request = task.request
        if task.app is app and not request.is_eager:  # An eager task has its caller's lane.
            headers: dict[str, Any] = request.headers or {}
            baggage = headers.get(BAGGAGE_HEADER) or request.get(BAGGAGE_HEADER)
            context_lane.set(lane_in(str(baggage)) or lane)

    def finished(task: Any, **_: object) -> None:
        if task.app is app and not task.request.is_eager:
            context_lane.set(None)

    # A signal would not do, because Celery ignores the errors of its receivers.
    class LaneQueues(import_module("celery.bootsteps").StartStopStep):  # type: ignore[misc]
        name = f"waypost.lane.{lane}"

        def create(self, _: object) -> None:
            """Replace the queues before ``--purge`` can empty the shared ones."""
            queues = app.amqp.queues
            own = [_lane_queue(queue, lane) for queue in queues.consume_from.values()]
            queues.select([queues.add(queue).name for queue in own])

        start = create  # The application may add queues in ``celeryd_after_setup``.

    signals.task_prerun.connect(starting, weak=False)
    signals.task_postrun.connect(finished, weak=False)
    if lane:
        app.steps["worker"].add(LaneQueues)
