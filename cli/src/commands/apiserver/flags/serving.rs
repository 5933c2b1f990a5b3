//! kube-apiserver's serving flags: addresses, TLS and HTTP.

use crate::flags::{
    Flag,
    Kind::{Bool, Integer, List, OneOf, SemicolonList, Text},
    Support::{Accepted, Honoured, Refused},
    flag,
};

/// Accepted values of `--tls-min-version`. The empty string selects the default.
const TLS_VERSIONS: &[&str] = &["VersionTLS10", "VersionTLS11", "VersionTLS12", "VersionTLS13", ""];
const SECURE_TLS: &str = "TLS 1.2 and 1.3 always use forward secrecy and authenticated ciphers";

pub(super) const FLAGS: &[Flag] = &[
    flag("bind-address", Text, "0.0.0.0", Honoured, "IP address to listen on"),
    flag("secure-port", Integer, "6443", Honoured, "Port to serve HTTPS on"),
    flag(
        "advertise-address",
        Text,
        "",
        Honoured,
        "IP address to advertise to the cluster; the default route's address by default",
    ),
    flag(
        "tls-cert-file",
        Text,
        "",
        Honoured,
        "Path to the serving certificate; if unset, one is generated in --cert-dir",
    ),
    flag("tls-private-key-file", Text, "", Honoured, "Path to the private key for --tls-cert-file"),
    flag(
        "cert-dir",
        Text,
        "/var/run/kubernetes",
        Honoured,
        "Directory for the generated self-signed certificate",
    ),
    flag(
        "tls-cipher-suites",
        List,
        "",
        Honoured,
        "TLS 1.2 cipher suites; suites other than ECDHE with AEAD are ignored",
    ),
    flag("tls-curve-preferences", List, "", Accepted(SECURE_TLS), "Preferred key exchange curves"),
    flag(
        "tls-min-version",
        OneOf(TLS_VERSIONS),
        "VersionTLS12",
        Honoured,
        "Minimum TLS version; versions below 1.2 are never used",
    ),
    flag(
        "tls-sni-cert-key",
        SemicolonList,
        "",
        Honoured,
        "Additional certificate and key selected by SNI: CERT,KEY or CERT,KEY:NAME,NAME",
    ),
    flag(
        "disable-http2-serving",
        Bool,
        "false",
        Refused("HTTP/2 is always served"),
        "Serve only HTTP/1.1",
    ),
    flag(
        "http2-max-streams-per-connection",
        Integer,
        "0",
        Accepted("the limit is 1000 per connection"),
        "Maximum streams per HTTP/2 connection",
    ),
    flag(
        "permit-port-sharing",
        Bool,
        "false",
        Refused("a port belongs to one process"),
        "Set SO_REUSEPORT on the listener",
    ),
    flag(
        "permit-address-sharing",
        Bool,
        "false",
        Accepted("SO_REUSEADDR is always set"),
        "Set SO_REUSEADDR on the listener, to bind to addresses in TIME_WAIT",
    ),
    flag(
        "external-hostname",
        Text,
        "",
        Honoured,
        "Host name of this server in API discovery and OpenID discovery",
    ),
    flag(
        "cors-allowed-origins",
        List,
        "",
        Honoured,
        "Origins allowed by CORS, as regular expressions",
    ),
    flag(
        "strict-transport-security-directives",
        List,
        "",
        Honoured,
        "Directives of the HSTS header",
    ),
    flag(
        "goaway-chance",
        Text,
        "0",
        Honoured,
        "Fraction of requests answered with GOAWAY, which makes the client reconnect",
    ),
];
