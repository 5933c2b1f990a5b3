"""Decides whether and when a failed call is sent again. A write that may have reached a server never is."""

import random

from kontiki.errors import ApiError, Error, TransportError

# An unavailable extension API server fails on every server alike.
_READ_RETRIES_MAX = 5


def backoff(retries: int) -> float:
    """Seconds before retry number `retries`, counted from 0, with jitter."""
    return min(0.05 * (1 << min(retries, 16)), 5.0) * random.uniform(1, 1.5)


def delay(error: Error, *, is_read: bool, retries: int, may_reconnect: bool) -> float | None:
    """Seconds before the next attempt, or None if the error is final."""
    match error:
        case TransportError(was_sent=False):
            return backoff(retries) if may_reconnect else None
        case TransportError() | ApiError(code=502 | 503):
            return backoff(retries) if is_read and retries < _READ_RETRIES_MAX else None
        # Flow control rejects a request before it runs. A 429 with a cause is an eviction that a disruption budget forbids.
        case ApiError(code=429, causes=[], status={"details": {"retryAfterSeconds": int(seconds)}}):
            return seconds * random.uniform(1, 1.5)
        case _:
            return None


def should_fail_over(error: Error) -> bool:
    return error.code in (502, 503, 504) if isinstance(error, ApiError) else error.is_transient
