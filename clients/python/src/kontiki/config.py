"""The settings of a client: servers, credentials and defaults."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path


@dataclass(frozen=True, kw_only=True)
class Impersonation:
    """Another identity to act as, like kubectl's --as, --as-uid and --as-group."""

    user: str
    uid: str = ""
    groups: Sequence[str] = ()
    extra: Mapping[str, Sequence[str]] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class Config:
    """Use load_kubeconfig to read one, and dataclasses.replace to change it."""

    servers: Sequence[str]
    """URLs of the API servers, in order of preference."""
    discover_servers: bool = True
    """Also fail over to the endpoints of the default/kubernetes Service, if the user may read them."""
    ca_pem: bytes = field(default=b"", repr=False)
    """The CA certificates that verify the servers; if empty, gRPC's default roots."""
    tls_server_name: str = ""
    """The name to verify in the certificates of `servers`; if empty, each URL's host."""
    certificate_pem: bytes = field(default=b"", repr=False)
    key_pem: bytes = field(default=b"", repr=False)
    token: str = field(default="", repr=False)
    """With `token_file`, it is used only while that file cannot be read."""
    token_file: Path | None = None
    """Read for every call."""
    impersonation: Impersonation | None = None
    context: str = ""
    namespace: str = "default"
    timeout: float = 60.0
    """Deadline of a unary call in seconds, retries included."""
