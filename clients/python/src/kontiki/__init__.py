"""A client of Kontiki's gRPC API. Objects are dicts. Start with Client."""

from kontiki.client import Client, ExecResult
from kontiki.config import Config, Impersonation
from kontiki.errors import ApiError, ConfigError, Error, TransportError, UnsupportedError
from kontiki.kubeconfig import load_kubeconfig
from kontiki.resources import Object, ObjectList, Resource
from kontiki.watch import Event

__all__ = [
    "ApiError",
    "Client",
    "Config",
    "ConfigError",
    "Error",
    "Event",
    "ExecResult",
    "Impersonation",
    "Object",
    "ObjectList",
    "Resource",
    "TransportError",
    "UnsupportedError",
    "load_kubeconfig",
]
