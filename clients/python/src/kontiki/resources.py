"""Reads and writes the objects of one resource."""

import json
import logging
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from google.protobuf.message import Message

from kontiki import watch
from kontiki.api.v1 import api_pb2
from kontiki.transport import Transport

Object = dict[str, Any]
"""A Kubernetes object, as its JSON decodes."""
Propagation = Literal["", "Orphan", "Background", "Foreground"]

_PAGE_SIZE = 500
_PATCH_TYPES = {"merge": api_pb2.MERGE_PATCH, "json": api_pb2.JSON_PATCH, "strategic": api_pb2.STRATEGIC_MERGE_PATCH}

_log = logging.getLogger("kontiki")


@dataclass(frozen=True)
class ObjectList:
    items: list[Object]
    """As in REST, items of built-in kinds have no apiVersion and kind."""
    resource_version: str
    """Pass it to Resource.watch to receive every later change."""


def _encode(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":"), allow_nan=False).encode()


def _decode(message: api_pb2.Object) -> Object:
    decoded: Object = json.loads(message.json)
    return decoded


class Resource:
    """Returned by Client.resource. Writes return the server's response, and log its warnings to the logger `kontiki`."""

    def __init__(self, transport: Transport, resource: api_pb2.Resource) -> None:
        self._transport = transport
        self._resource = resource

    def get(self, name: str) -> Object:
        request = api_pb2.GetRequest(resource=self._resource, name=name)
        return _decode(self._transport.unary("Resources/Get", request, api_pb2.Object, is_read=True))

    def list(self, *, label_selector: str = "", field_selector: str = "", page_size: int = _PAGE_SIZE) -> ObjectList:
        """Returns the objects of all pages."""
        request = api_pb2.ListRequest(
            resource=self._resource, label_selector=label_selector, field_selector=field_selector, limit=page_size
        )
        items = []
        while True:
            page = self._transport.unary("Resources/List", request, api_pb2.ListResponse, is_read=True)
            items += [_decode(item) for item in page.items]
            if not (token := getattr(page, "continue")):
                return ObjectList(items, page.resource_version)
            setattr(request, "continue", token)

    def watch(
        self, *, resource_version: str = "", label_selector: str = "", field_selector: str = "", timeout: float | None = None
    ) -> Generator[watch.Event, None, None]:
        """Yields each change after `resource_version` once; without one, it starts with an ADDED event for each object.

        The watch starts with the iteration, resumes after transient errors, and ends after `timeout` seconds or when the client
        is closed. If the resource version has expired, it raises an ApiError with code 410: list again.
        """
        request = api_pb2.WatchRequest(
            resource=self._resource,
            resource_version=resource_version,
            label_selector=label_selector,
            field_selector=field_selector,
        )
        return watch.watch(self._transport, request, timeout)

    def create(self, body: Mapping[str, Any], *, name: str = "", dry_run: bool = False, field_manager: str = "") -> Object:
        """For a subresource, `name` is the object that it belongs to; the default is the name in `body`."""
        request = api_pb2.CreateRequest(resource=self._resource, name=name, object=api_pb2.Object(json=_encode(dict(body))))
        request.options.dry_run, request.options.field_manager = dry_run, field_manager
        return self._write("Create", request)

    def update(self, body: Mapping[str, Any], *, dry_run: bool = False, field_manager: str = "") -> Object:
        """Replaces the object. A resourceVersion in `body` is a precondition."""
        request = api_pb2.UpdateRequest(resource=self._resource, object=api_pb2.Object(json=_encode(dict(body))))
        request.options.dry_run, request.options.field_manager = dry_run, field_manager
        return self._write("Update", request)

    def patch(
        self,
        name: str,
        patch: Mapping[str, Any] | Sequence[Mapping[str, Any]],
        *,
        type: Literal["merge", "json", "strategic"] = "merge",
        dry_run: bool = False,
        field_manager: str = "",
    ) -> Object:
        if type not in _PATCH_TYPES:
            raise ValueError(f"patch type {type!r}: expected merge, json or strategic")
        request = api_pb2.PatchRequest(resource=self._resource, name=name, type=_PATCH_TYPES[type], json=_encode(patch))
        request.options.dry_run, request.options.field_manager = dry_run, field_manager
        return self._write("Patch", request)

    def apply(self, body: Mapping[str, Any], *, field_manager: str, force: bool = False, dry_run: bool = False) -> Object:
        """Server-side apply. `force` takes over the fields of other managers instead of failing with a conflict."""
        request = api_pb2.ApplyRequest(resource=self._resource, object=api_pb2.Object(json=_encode(dict(body))), force=force)
        request.options.dry_run, request.options.field_manager = dry_run, field_manager
        return self._write("Apply", request)

    def delete(
        self,
        name: str,
        *,
        grace_period_seconds: int | None = None,
        propagation_policy: Propagation = "",
        uid: str = "",
        resource_version: str = "",
        dry_run: bool = False,
    ) -> Object:
        """Returns the object or a Status. `uid` and `resource_version` are preconditions."""
        options = api_pb2.DeleteOptions(
            dry_run=dry_run,
            grace_period_seconds=grace_period_seconds,
            propagation_policy=propagation_policy,
            uid=uid,
            resource_version=resource_version,
        )
        return self._write("Delete", api_pb2.DeleteRequest(resource=self._resource, name=name, options=options))

    def delete_collection(
        self, *, label_selector: str = "", field_selector: str = "", propagation_policy: Propagation = "", dry_run: bool = False
    ) -> ObjectList:
        """Deletes the objects that match the selectors, and returns them."""
        request = api_pb2.DeleteCollectionRequest(
            resource=self._resource,
            label_selector=label_selector,
            field_selector=field_selector,
            options=api_pb2.DeleteOptions(dry_run=dry_run, propagation_policy=propagation_policy),
        )
        deleted = self._transport.unary("Resources/DeleteCollection", request, api_pb2.ListResponse, is_read=False)
        return ObjectList([_decode(item) for item in deleted.items], deleted.resource_version)

    def _write(self, method: str, request: Message) -> Object:
        response = self._transport.unary(f"Resources/{method}", request, api_pb2.WriteResponse, is_read=False)
        for warning in response.warnings:
            _log.warning("%s", warning)
        return _decode(response.object)
