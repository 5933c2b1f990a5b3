"""Watches that resume after a broken connection, on any server.

Initial events are not ordered by resource version, so a watch cannot resume among them: they are held back until the bookmark
that ends them, and discarded if the stream breaks first.
"""

import json
import logging
import time
from collections.abc import Generator
from contextlib import closing
from dataclasses import dataclass
from typing import Any

from kontiki import retry
from kontiki.api.v1 import api_pb2
from kontiki.errors import Error
from kontiki.transport import Transport

# A stream that lasts this many seconds resets the backoff.
_HEALTHY_AFTER = 10.0

_log = logging.getLogger("kontiki")


@dataclass(frozen=True)
class Event:
    type: str
    """ADDED, MODIFIED or DELETED."""
    object: dict[str, Any]


def watch(transport: Transport, request: api_pb2.WatchRequest, timeout: float | None) -> Generator[Event, None, None]:
    deadline = None if timeout is None else time.monotonic() + timeout
    request.allow_bookmarks = True
    request.send_initial_events = request.resource_version in ("", "0")
    retries = 0
    while deadline is None or time.monotonic() < deadline:
        opened = time.monotonic()
        try:
            yield from _watch_once(transport, request, None if deadline is None else deadline - opened)
        except Error as error:
            if transport.closed.is_set():
                return
            if not (error.is_transient and transport.has_connected):
                raise
            _log.info("the watch was interrupted: %s", error)
        retries = 0 if time.monotonic() - opened > _HEALTHY_AFTER else retries + 1
        delay = retry.backoff(retries)
        transport.closed.wait(delay if deadline is None else min(delay, deadline - time.monotonic()))


def _watch_once(transport: Transport, request: api_pb2.WatchRequest, timeout: float | None) -> Generator[Event, None, None]:
    """Yields the events of one stream, and updates `request` so that it resumes after them."""
    pending: list[Event] = []
    with closing(transport.stream("Resources/Watch", [request], api_pb2.WatchEvent, is_read=True, timeout=timeout)) as messages:
        for message in messages:
            event = Event(message.type, json.loads(message.object.json))
            if event.type == "BOOKMARK":
                request.send_initial_events = False
            else:
                pending.append(event)
            if not request.send_initial_events:
                request.resource_version = event.object["metadata"]["resourceVersion"]
                yield from pending
                pending.clear()
