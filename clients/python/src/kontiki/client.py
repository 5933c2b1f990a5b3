"""The client, and its calls on containers."""

import os
from collections.abc import Generator, Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import Self

from google.protobuf.message import Message

from kontiki.api.v1 import api_pb2, pods_pb2
from kontiki.config import Config
from kontiki.errors import TransportError
from kontiki.kubeconfig import load_kubeconfig
from kontiki.resources import Resource
from kontiki.transport import Transport

_STDIN_CHUNK_BYTES = 32 << 10


@dataclass(frozen=True)
class ExecResult:
    exit_code: int
    stdout: bytes
    stderr: bytes


class Client:
    """A thread-safe client that connects on first use. Close it, or use it as a context manager."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self._transport = Transport(config)

    @classmethod
    def from_kubeconfig(cls, path: str | os.PathLike[str] | None = None, context: str | None = None) -> Self:
        """A client with the settings of load_kubeconfig."""
        return cls(load_kubeconfig(path, context))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Cancels all calls and ends all watches."""
        self._transport.close()

    @property
    def namespace(self) -> str:
        """The context's namespace, or `default`."""
        return self.config.namespace

    def resource(self, api_version: str, plural: str, namespace: str = "") -> Resource:
        """Names a resource, such as resource("apps/v1", "deployments", "default"). An empty namespace means all, or none.

        A subresource follows the plural: deployments/scale.
        """
        group, _, version = api_version.rpartition("/")
        plural, _, subresource = plural.partition("/")
        resource = api_pb2.Resource(group=group, version=version, resource=plural, namespace=namespace, subresource=subresource)
        return Resource(self._transport, resource)

    def logs(
        self,
        pod: str,
        *,
        namespace: str = "",
        container: str = "",
        follow: bool = False,
        previous: bool = False,
        timestamps: bool = False,
        tail_lines: int | None = None,
        since_seconds: int | None = None,
        timeout: float | None = None,
    ) -> Generator[bytes, None, None]:
        """Yields chunks of a container's log, which need not end with a line. The namespace defaults to the context's."""
        request = pods_pb2.LogsRequest(
            namespace=namespace or self.namespace,
            pod=pod,
            container=container,
            follow=follow,
            previous=previous,
            timestamps=timestamps,
            tail_lines=tail_lines,
            since_seconds=since_seconds,
        )
        responses = self._transport.stream("Pods/Logs", [request], pods_pb2.LogsResponse, is_read=True, timeout=timeout)
        with closing(responses):
            for response in responses:
                yield response.data

    def exec(
        self,
        pod: str,
        command: Sequence[str],
        *,
        namespace: str = "",
        container: str = "",
        stdin: bytes | None = None,
        timeout: float | None = None,
    ) -> ExecResult:
        """Runs a command in a container, without a shell, and waits for it. The namespace defaults to the context's."""
        if isinstance(command, str):
            raise TypeError('command must be a list of arguments, such as ["sh", "-c", "..."]')
        start = pods_pb2.ExecStart(
            namespace=namespace or self.namespace, pod=pod, container=container, command=command, stdin=stdin is not None
        )
        requests: list[Message] = [pods_pb2.ExecRequest(start=start)]
        if stdin:
            offsets = range(0, len(stdin), _STDIN_CHUNK_BYTES)
            requests += [pods_pb2.ExecRequest(stdin=stdin[offset : offset + _STDIN_CHUNK_BYTES]) for offset in offsets]
        responses = list(self._transport.stream("Pods/Exec", requests, pods_pb2.ExecResponse, is_read=False, timeout=timeout))
        if not responses or not responses[-1].HasField("exit_code"):
            raise TransportError("the stream ended without an exit code")
        stdout, stderr = b"".join(part.stdout for part in responses), b"".join(part.stderr for part in responses)
        return ExecResult(responses[-1].exit_code, stdout, stderr)
