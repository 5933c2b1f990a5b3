"""Retries and resumption, against scripted failures. These tests need no cluster."""

import json
import threading
import unittest
from itertools import islice

from kontiki import ApiError, TransportError, retry, watch
from kontiki.api.v1 import api_pb2


def event(kind, version):
    return api_pb2.WatchEvent(type=kind, object={"json": json.dumps({"metadata": {"resourceVersion": version}}).encode()})


class ScriptedTransport:
    """Each stream has the next script's events, and then breaks."""

    has_connected = True

    def __init__(self, *scripts):
        self.scripts, self.requests, self.closed = list(scripts), [], threading.Event()

    def stream(self, _method, requests, *_, **__):
        self.requests.append((requests[0].resource_version, requests[0].send_initial_events))
        if not self.scripts:
            raise ApiError({"code": 410})
        yield from self.scripts.pop(0)
        raise TransportError("connection reset")


class RetryTest(unittest.TestCase):
    def test_a_write_is_repeated_only_if_no_server_has_run_it(self):
        for error, read, write in [
            (TransportError("refused", was_sent=False), True, True),
            (TransportError("reset"), True, False),
            (ApiError({"code": 503}), True, False),
            (ApiError({"code": 429, "details": {"retryAfterSeconds": 1}}), True, True),
            (ApiError({"code": 429, "details": {"retryAfterSeconds": 1, "causes": [{}]}}), False, False),
            (ApiError({"code": 409}), False, False),
        ]:
            delays = [retry.delay(error, is_read=is_read, retries=0, may_reconnect=True) for is_read in (True, False)]
            self.assertEqual([delay is not None for delay in delays], [read, write], repr(error))

    def test_a_watch_that_breaks_among_its_initial_events_loses_and_repeats_nothing(self):
        transport = ScriptedTransport(
            [event("ADDED", "7")],
            [event("ADDED", "7"), event("ADDED", "3"), event("BOOKMARK", "9")],
            [event("MODIFIED", "10")],
        )
        events = watch.watch(transport, api_pb2.WatchRequest(), timeout=60)
        self.assertEqual([each.object["metadata"]["resourceVersion"] for each in islice(events, 3)], ["7", "3", "10"])
        with self.assertRaises(ApiError):
            next(events)
        self.assertEqual(transport.requests, [("", True), ("", True), ("9", False), ("10", False)])
