"""The exceptions of this package, and their conversion from gRPC errors."""

import json
from typing import Any

import grpc

from kontiki.api.v1 import api_pb2

_STATUS_TYPE_URL = "type.googleapis.com/kontiki.api.v1.KubernetesStatus"
# gRPC has no flag for a call that failed before it was sent, only these messages. Any other counts as sent.
_NOT_SENT = ("failed to connect to all addresses", "errors resolving", "DNS resolution failed")


class Error(Exception):
    """The base class of all errors of this package."""

    @property
    def is_transient(self) -> bool:
        """Whether the same call may succeed later."""
        return False


class ConfigError(Error):
    """The kubeconfig or another setting cannot be used."""


class UnsupportedError(Error):
    """The server is not Kontiki, or is too old for this call."""


class TransportError(Error):
    """No server responded. If `was_sent`, a write may or may not have taken effect."""

    def __init__(self, message: str, was_sent: bool = True) -> None:
        super().__init__(message)
        self.was_sent = was_sent

    @property
    def is_transient(self) -> bool:
        return True


class ApiError(Error):
    """The server returned an error. `status` is the Kubernetes Status, and `code` its HTTP code."""

    def __init__(self, status: dict[str, Any]) -> None:
        super().__init__(status)
        self.status = status
        self.code: int = status.get("code", 500)
        self.reason: str = status.get("reason", "")
        self.message: str = status.get("message", "")
        self.causes: list[dict[str, str]] = status.get("details", {}).get("causes", [])

    def __str__(self) -> str:
        return self.message

    @property
    def is_transient(self) -> bool:
        return self.code in (429, 500, 502, 503, 504)


def from_grpc(error: grpc.RpcError, server: str) -> Error:
    metadata: Any = error.trailing_metadata() or ()
    for detail in api_pb2.ErrorDetails.FromString(dict(metadata).get("grpc-status-details-bin", b"")).details:
        if detail.type_url == _STATUS_TYPE_URL:
            return ApiError(json.loads(api_pb2.KubernetesStatus.FromString(detail.value).json))
    message = error.details() or ""
    match error.code():
        case grpc.StatusCode.UNAUTHENTICATED:
            return ApiError({"code": 401, "reason": "Unauthorized", "message": "Unauthorized"})
        case grpc.StatusCode.RESOURCE_EXHAUSTED | grpc.StatusCode.OUT_OF_RANGE:
            return ApiError({"code": 413, "reason": "RequestEntityTooLarge", "message": message})
        # gRPC's codes for a plain HTTP 404 and 403.
        case grpc.StatusCode.UNIMPLEMENTED | grpc.StatusCode.PERMISSION_DENIED:
            return UnsupportedError(f"{server} does not serve Kontiki's gRPC API, or not this call ({message})")
        case grpc.StatusCode.UNAVAILABLE if message.startswith(_NOT_SENT):
            return TransportError(f"cannot connect to {server}: {message}", was_sent=False)
        case _:
            return TransportError(f"no response from {server}: {message}")
