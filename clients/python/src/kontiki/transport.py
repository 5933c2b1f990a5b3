"""Channels to the API servers: credentials, deadlines, retries and failover."""

import json
import logging
import threading
import time
from collections.abc import Callable, Generator
from dataclasses import dataclass
from importlib.metadata import version
from typing import Any, TypeVar
from urllib.parse import urlsplit

import grpc
from google.protobuf.message import Message

from kontiki import retry
from kontiki.api.v1 import api_pb2
from kontiki.config import Config
from kontiki.errors import ConfigError, Error, TransportError, from_grpc
from kontiki.kubeconfig import server_url

_DISCOVERY_INTERVAL = 60.0
_DISCOVERY_TIMEOUT = 2.0
# The name verified for discovered servers. Only API servers have it, while the CA also signs kubelets' addresses.
_API_SERVER_NAME = "kubernetes.default.svc"
_CHANNEL_OPTIONS: list[tuple[str, int | str]] = [
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.max_receive_message_length", 1 << 30),
    ("grpc.max_metadata_size", 16 << 20),
    ("grpc.keepalive_time_ms", 5000),
    ("grpc.keepalive_timeout_ms", 5000),
    ("grpc.http2.ping_timeout_ms", 5000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    # Despite its name, the timeout of a connection attempt.
    ("grpc.min_reconnect_backoff_ms", 5000),
    ("grpc.max_reconnect_backoff_ms", 2000),
]

_T = TypeVar("_T")
_Response = TypeVar("_Response", bound=Message)
_log = logging.getLogger("kontiki")


@dataclass(frozen=True)
class _Endpoint:
    url: str
    target: str
    tls_server_name: str

    @staticmethod
    def parse(url: str, tls_server_name: str) -> "_Endpoint":
        try:
            parts = urlsplit(url)
            if parts.scheme == "https" and parts.hostname and parts.path in ("", "/") and not (parts.query or parts.username):
                return _Endpoint(url, server_url(parts.hostname, parts.port or 443).removeprefix("https://"), tls_server_name)
        except ValueError:
            pass
        raise ConfigError(f'server "{url}": expected https://HOST:PORT')


def _metadata(config: Config) -> tuple[tuple[str, str], ...]:
    token = config.token
    if config.token_file:
        try:
            token = config.token_file.read_text()
        except (OSError, ValueError) as error:
            if not token:
                raise ConfigError(f"token file {config.token_file}: {error}") from None
    pairs = [("authorization", f"Bearer {token.strip()}")] if token.strip() else []
    if other := config.impersonation:
        if not other.user:
            raise ConfigError("impersonating a UID, groups or extra attributes requires a user")
        pairs += [("impersonate-user", other.user), ("impersonate-uid", other.uid)]
        pairs += [("impersonate-group", group) for group in other.groups]
        for key, values in other.extra.items():
            if not key or key.strip("abcdefghijklmnopqrstuvwxyz0123456789-_."):
                raise ConfigError(f'extra attribute "{key}": gRPC allows only a-z, 0-9, "-", "_" and "." in its name')
            pairs += [(f"impersonate-extra-{key}", value) for value in values]
    for name, value in pairs:
        if not (isinstance(value, str) and value.isascii() and value.isprintable()):
            raise ConfigError(f"{name} must be printable ASCII")
    return tuple((name, value) for name, value in pairs if value)


class Transport:
    """Thread-safe. After a server fails, new calls try every other server before it."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._configured = [_Endpoint.parse(url, config.tls_server_name) for url in config.servers]
        if not self._configured:
            raise ConfigError("no API server is configured")
        _metadata(config)
        self._credentials = grpc.ssl_channel_credentials(
            config.ca_pem or None, config.key_pem or None, config.certificate_pem or None
        )
        self._lock = threading.Lock()
        self._endpoints = list(self._configured)
        self._channels: dict[_Endpoint, grpc.Channel] = {}
        self._next_discovery = 0.0
        self.has_connected = False
        self.closed = threading.Event()

    def close(self) -> None:
        with self._lock:
            self.closed.set()
            channels, self._channels = self._channels, {}
        for channel in channels.values():
            channel.close()

    def unary(self, method: str, request: Message, response: type[_Response], *, is_read: bool) -> _Response:
        result = self._retry(is_read, lambda endpoint, timeout: self._send(endpoint, method, request, response, timeout))
        self._on_response()
        return result

    def stream(
        self, method: str, requests: list[Message], response: type[_Response], *, is_read: bool, timeout: float | None = None
    ) -> Generator[_Response, None, None]:
        """Sends all requests and yields the responses. Only the start of the call is retried; `timeout` covers all of it."""
        deadline = None if timeout is None else time.monotonic() + timeout

        def start(endpoint: _Endpoint, _: float) -> tuple[_Endpoint, Any, _Response | None]:
            remaining = None if deadline is None else deadline - time.monotonic()
            stub: Any = self._channel(endpoint).stream_stream(f"/kontiki.api.v1.{method}", None, response.FromString)
            encoded = (request.SerializeToString() for request in requests)
            call = stub(encoded, timeout=remaining, metadata=_metadata(self._config))
            # The headers arrive when the server accepts the call, possibly long before its first message.
            if call.initial_metadata():
                self._on_response()
            return endpoint, call, next(call, None)

        endpoint, call, message = self._retry(is_read, start, timeout)
        try:
            while message is not None:
                self._on_response()
                yield message
                message = next(call, None)
        except grpc.RpcError as error:
            raise self._on_error(endpoint, error) from None
        finally:
            call.cancel()

    def _send(self, endpoint: _Endpoint, method: str, request: Message, response: type[_Response], timeout: float) -> _Response:
        stub: Any = self._channel(endpoint).unary_unary(f"/kontiki.api.v1.{method}")
        return response.FromString(stub(request.SerializeToString(), timeout=timeout, metadata=_metadata(self._config)))

    def _retry(self, is_read: bool, attempt: Callable[[_Endpoint, float], _T], timeout: float | None = None) -> _T:
        deadline = time.monotonic() + (self._config.timeout if timeout is None else timeout)
        retries = 0
        while True:
            endpoint = self._endpoints[0]
            try:
                return attempt(endpoint, deadline - time.monotonic())
            except grpc.RpcError as failure:
                error = self._on_error(endpoint, failure)
            # A client that has never connected tries each server once, because the address is probably wrong.
            may_reconnect = self.has_connected or retries + 1 < len(self._endpoints)
            delay = retry.delay(error, is_read=is_read, retries=retries, may_reconnect=may_reconnect)
            if delay is None or time.monotonic() + delay >= deadline:
                raise error
            self.closed.wait(delay)
            retries += 1

    def _channel(self, endpoint: _Endpoint) -> grpc.Channel:
        with self._lock:
            if self.closed.is_set():
                raise Error("the client is closed")
            if endpoint not in self._channels:
                options = [*_CHANNEL_OPTIONS, ("grpc.primary_user_agent", f"kontiki-python/{version('kontiki')}")]
                if endpoint.tls_server_name:
                    options.append(("grpc.ssl_target_name_override", endpoint.tls_server_name))
                self._channels[endpoint] = grpc.secure_channel(f"dns:///{endpoint.target}", self._credentials, options)
            return self._channels[endpoint]

    def _on_error(self, endpoint: _Endpoint, failure: grpc.RpcError) -> Error:
        if self.closed.is_set():
            return Error("the client is closed")
        error = from_grpc(failure, endpoint.url)
        if not isinstance(error, TransportError):
            self.has_connected = True
        if retry.should_fail_over(error):
            with self._lock:
                self._endpoints = sorted(self._endpoints, key=lambda other: other.target == endpoint.target)
        return error

    def _on_response(self) -> None:
        self.has_connected = True
        if self._config.discover_servers and time.monotonic() >= self._next_discovery:
            self._next_discovery = time.monotonic() + _DISCOVERY_INTERVAL
            try:
                self._discover()
            except (grpc.RpcError, Error) as error:
                _log.debug("cannot discover the API servers: %s", error)

    def _discover(self) -> None:
        slices = api_pb2.Resource(group="discovery.k8s.io", version="v1", resource="endpointslices", namespace="default")
        request = api_pb2.GetRequest(resource=slices, name="kubernetes")
        found = json.loads(self._send(self._endpoints[0], "Resources/Get", request, api_pb2.Object, _DISCOVERY_TIMEOUT).json)
        ports, endpoints = found.get("ports") or [], found.get("endpoints") or []
        urls = [server_url(endpoint["addresses"][0], port.get("port", 443)) for endpoint in endpoints for port in ports[:1]]
        discovered = [_Endpoint.parse(url, _API_SERVER_NAME) for url in urls]
        targets = {endpoint.target for endpoint in self._configured}
        valid = self._configured + [endpoint for endpoint in discovered if endpoint.target not in targets]
        with self._lock:
            self._endpoints = [endpoint for endpoint in dict.fromkeys(self._endpoints + valid) if endpoint in valid]
