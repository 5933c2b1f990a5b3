"""Finds and merges kubeconfig files, and resolves a context to a Config.

As in kubectl, the first file that defines a name or current-context wins, and a relative path is relative to the file that
contains it. Only the selected entries are validated.
"""

import base64
import json
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import yaml

from kontiki.config import Config, Impersonation
from kontiki.errors import ConfigError

_ADMIN_KUBECONFIG = Path("/etc/kontiki/admin.kubeconfig")
_SERVICE_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")

_T = TypeVar("_T")
_Files = dict[Path, dict[str, Any]]


def load_kubeconfig(path: str | os.PathLike[str] | None = None, context: str | None = None) -> Config:
    """Reads `context`, or the current context, from the kubeconfig at `path`.

    Without a path, it merges the files in $KUBECONFIG. If that is not set, it uses the first that exists of ~/.kube/config,
    /etc/kontiki/admin.kubeconfig and the pod's ServiceAccount.
    """
    if path:
        return _resolve([Path(path).expanduser()], context)
    if listed := os.environ.get("KUBECONFIG"):
        if paths := [Path(name) for name in listed.split(os.pathsep) if os.path.exists(name)]:
            return _resolve(paths, context)
        raise ConfigError(f"KUBECONFIG names no existing file: {listed}")
    for default in (Path(os.path.expanduser("~/.kube/config")), _ADMIN_KUBECONFIG):
        if os.path.exists(default):
            return _resolve([default], context)
    if not context and "KUBERNETES_SERVICE_HOST" in os.environ:
        return _in_cluster()
    raise ConfigError(f"no kubeconfig found: KUBECONFIG is not set, and neither ~/.kube/config nor {_ADMIN_KUBECONFIG} exists")


def server_url(host: str, port: int | str) -> str:
    return f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"


def _in_cluster() -> Config:
    try:
        return Config(
            servers=[server_url(os.environ["KUBERNETES_SERVICE_HOST"], os.environ.get("KUBERNETES_SERVICE_PORT", "443"))],
            # The Service fails over by itself.
            discover_servers=False,
            ca_pem=(_SERVICE_ACCOUNT / "ca.crt").read_bytes(),
            token_file=_SERVICE_ACCOUNT / "token",
            namespace=(_SERVICE_ACCOUNT / "namespace").read_text().strip(),
        )
    except OSError as error:
        raise ConfigError(f"the pod's ServiceAccount: {error}") from None


def _read(path: Path) -> dict[str, Any]:
    try:
        data = path.read_bytes()
        try:
            # PyYAML rejects JSON that is indented with tabs.
            content = json.loads(data)
        except ValueError:
            content = next(yaml.safe_load_all(data), None)
    except OSError as error:
        raise ConfigError(f"kubeconfig {path}: {error.strerror}") from None
    except yaml.MarkedYAMLError as error:
        # The full message quotes the line, which may hold a credential.
        line = f" at line {error.problem_mark.line + 1}" if error.problem_mark else ""
        raise ConfigError(f"kubeconfig {path}: {error.problem}{line}") from None
    except (yaml.YAMLError, ValueError) as error:
        raise ConfigError(f"kubeconfig {path}: {error}") from None
    if not isinstance(content, dict | None):
        raise ConfigError(f"kubeconfig {path}: the document is not a map")
    return content or {}


@dataclass
class _Entry:
    """A context, cluster or user, and the file that defines it."""

    label: str
    file: Path
    fields: dict[str, Any]

    def invalid(self, message: str) -> ConfigError:
        return ConfigError(f"kubeconfig {self.file}: {self.label}: {message}")

    def get(self, name: str, kind: type[_T]) -> _T:
        value = self.fields.get(name)
        if value is None:
            return kind()
        if not isinstance(value, kind):
            raise self.invalid(f"{name} must be a {kind.__name__}, not a {type(value).__name__}")
        return value

    def reject(self, *unsupported: str) -> None:
        for name in unsupported:
            if self.fields.get(name) not in (None, False, ""):
                raise self.invalid(f"{name} is not supported")

    def path(self, name: str) -> Path | None:
        text = self.get(name, str)
        return (self.file.parent / text).absolute() if text else None

    def pem(self, name: str) -> bytes:
        if data := self.get(f"{name}-data", str):
            try:
                return base64.b64decode("".join(data.split()), validate=True)
            except ValueError:
                raise self.invalid(f"{name}-data is not valid base64") from None
        try:
            path = self.path(name)
            return path.read_bytes() if path else b""
        except (OSError, ValueError) as error:
            raise self.invalid(f"{name}: {error}") from None


def _invalid(files: _Files, message: str) -> ConfigError:
    return ConfigError(f"kubeconfig {', '.join(map(str, files))}: {message}")


def _find(files: _Files, kind: str, name: str) -> _Entry:
    for path, content in files.items():
        for item in _Entry("the document", path, content).get(f"{kind}s", list):
            if isinstance(item, dict) and item.get("name") == name:
                label = f'{kind} "{name}"'
                return _Entry(label, path, _Entry(label, path, item).get(kind, dict))
    raise _invalid(files, f'{kind} "{name}" does not exist')


def _impersonation(user: _Entry) -> Impersonation | None:
    extra = _Entry(f"{user.label}: as-user-extra", user.file, user.get("as-user-extra", dict))
    other = Impersonation(
        user=user.get("as", str),
        uid=user.get("as-uid", str),
        groups=user.get("as-groups", list),
        extra={key: extra.get(key, list) for key in extra.fields},
    )
    return other if other.user or other.uid or other.groups or other.extra else None


def _resolve(paths: list[Path], name: str | None) -> Config:
    files = {path: _read(path) for path in paths}
    name = name or next(filter(None, (content.get("current-context") for content in files.values())), None)
    if not name:
        raise _invalid(files, "current-context is not set; select a context")
    context = _find(files, "context", name)
    cluster = _find(files, "cluster", context.get("cluster", str))
    cluster.reject("insecure-skip-tls-verify", "proxy-url")
    user_name = context.get("user", str)
    user = _find(files, "user", user_name) if user_name else _Entry("", context.file, {})
    user.reject("exec", "auth-provider", "username", "password")
    certificate, key = user.pem("client-certificate"), user.pem("client-key")
    if bool(certificate) != bool(key):
        raise user.invalid("client-certificate and client-key must be set together")
    server = cluster.get("server", str)
    return Config(
        servers=[server],
        # A loopback address is a local cluster or a tunnel, whose servers cannot be reached directly.
        discover_servers=not server.startswith(("https://127.", "https://localhost:", "https://[::1]")),
        ca_pem=cluster.pem("certificate-authority"),
        tls_server_name=cluster.get("tls-server-name", str),
        certificate_pem=certificate,
        key_pem=key,
        token=user.get("token", str),
        token_file=user.path("tokenFile"),
        impersonation=_impersonation(user),
        context=name,
        namespace=context.get("namespace", str) or "default",
    )
