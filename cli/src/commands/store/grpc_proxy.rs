//! `etcd grpc-proxy start`: a proxy that forwards each gRPC call from one address to a member of a
//! cluster.

use std::{path::PathBuf, process::ExitCode};

use anyhow::{Result, anyhow, bail};
use kontiki_store::{ClientFiles, TlsFiles, standalone::GrpcProxy, tls::self_signed};

use crate::flags::{
    Flag,
    Kind::{Bool, Duration, Integer, List, Text},
    Settings,
    Support::{Accepted, Honoured, Refused},
    Table, flag,
};

const NO_DNS_DISCOVERY: &str = "DNS discovery is not supported; list the members in --endpoints";
const FIXED_KEEPALIVE: &str = "members are probed twice a second";
const NO_REGISTRATION: &str = "the proxy does not register itself with the cluster";
const NO_REWRITING: &str = "requests are forwarded unchanged";

pub static TABLE: Table = Table {
    groups: &[("", FLAGS)],
    resolve_deprecated: |_| None,
    // Unused: etcd's proxy reads no environment variables.
    env_prefix: "ETCD_GRPC_PROXY_",
    unknown_flag_message: "unknown flag: --",
};

const FLAGS: &[Flag] = &[
    flag("listen-addr", Text, "127.0.0.1:23790", Honoured, "Address to listen on"),
    flag(
        "endpoints",
        List,
        "127.0.0.1:2379",
        Honoured,
        "Comma-separated addresses of the cluster's members",
    ),
    flag(
        "endpoints-auto-sync-interval",
        Duration,
        "0s",
        Honoured,
        "Interval between member list refreshes; 0 disables them",
    ),
    flag(
        "cert",
        Text,
        "",
        Honoured,
        "Path to the client certificate presented to members; its common name must be empty",
    ),
    flag("key", Text, "", Honoured, "Path to the private key for --cert"),
    flag(
        "cacert",
        Text,
        "",
        Honoured,
        "Path to the CA bundle that verifies the members' certificates",
    ),
    flag(
        "insecure-skip-tls-verify",
        Bool,
        "false",
        Honoured,
        "Do not verify the members' certificates",
    ),
    flag(
        "cert-file",
        Text,
        "",
        Honoured,
        "Path to the TLS serving certificate for client connections",
    ),
    flag("key-file", Text, "", Honoured, "Path to the private key for --cert-file"),
    flag(
        "trusted-ca-file",
        Text,
        "",
        Honoured,
        "Path to the CA bundle that verifies client certificates",
    ),
    flag(
        "client-crl-file",
        Text,
        "",
        Honoured,
        "Path to the revocation list (CRL) for client certificates",
    ),
    flag(
        "auto-tls",
        Bool,
        "false",
        Honoured,
        "Serve clients with a generated self-signed certificate",
    ),
    flag(
        "self-signed-cert-validity",
        Integer,
        "1",
        Honoured,
        "Validity of generated self-signed certificates, in years",
    ),
    flag(
        "data-dir",
        Text,
        "default.proxy",
        Honoured,
        "Directory for the generated self-signed certificate",
    ),
    flag(
        "listen-cipher-suites",
        Text,
        "",
        Honoured,
        "Comma-separated TLS 1.2 cipher suites for client connections",
    ),
    flag("tls-min-version", Text, "TLS1.2", Honoured, "Minimum TLS version: TLS1.2 or TLS1.3"),
    flag("tls-max-version", Text, "", Honoured, "Maximum TLS version: TLS1.2 or TLS1.3"),
    flag(
        "discovery-srv",
        Text,
        "",
        Refused(NO_DNS_DISCOVERY),
        "DNS SRV domain used to discover the cluster",
    ),
    flag(
        "discovery-srv-name",
        Text,
        "",
        Refused(NO_DNS_DISCOVERY),
        "Suffix of the DNS SRV name used for discovery",
    ),
    flag(
        "insecure-discovery",
        Bool,
        "false",
        Accepted(NO_DNS_DISCOVERY),
        "Accept insecure SRV records",
    ),
    flag(
        "metrics-addr",
        Text,
        "",
        Refused("the members' own metrics cover the proxied requests"),
        "Address to serve metrics on",
    ),
    flag(
        "dial-keepalive-time",
        Duration,
        "0s",
        Accepted(FIXED_KEEPALIVE),
        "Idle time after which a member is pinged",
    ),
    flag(
        "dial-keepalive-timeout",
        Duration,
        "20s",
        Accepted(FIXED_KEEPALIVE),
        "Timeout for a member's response to a ping",
    ),
    flag(
        "permit-without-stream",
        Bool,
        "false",
        Accepted(FIXED_KEEPALIVE),
        "Ping members even without active streams",
    ),
    flag(
        "advertise-client-url",
        Text,
        "127.0.0.1:23790",
        Accepted(NO_REGISTRATION),
        "Address to advertise to clients",
    ),
    flag(
        "resolver-prefix",
        Text,
        "",
        Refused(NO_REGISTRATION),
        "Key prefix under which proxies register",
    ),
    flag(
        "resolver-ttl",
        Integer,
        "0",
        Refused(NO_REGISTRATION),
        "TTL of the proxy's registration, in seconds",
    ),
    flag("namespace", Text, "", Refused(NO_REWRITING), "Prefix to add to all keys"),
    flag(
        "experimental-serializable-ordering",
        Bool,
        "false",
        Refused(NO_REWRITING),
        "Keep revisions of serializable reads monotonic",
    ),
    flag(
        "experimental-leasing-prefix",
        Text,
        "",
        Refused(NO_REWRITING),
        "Key prefix for lease-based read caching",
    ),
    flag(
        "experimental-enable-grpc-logging",
        Bool,
        "false",
        Refused("the members log slow requests"),
        "Log every request",
    ),
    flag(
        "enable-pprof",
        Bool,
        "false",
        Accepted("there is no Go runtime to profile"),
        "Serve Go profiling data",
    ),
    flag(
        "debug",
        Bool,
        "false",
        Accepted("KONTIKI_LOG sets the log level"),
        "Enable debug logging",
    ),
    flag(
        "max-send-bytes",
        Integer,
        "1572864",
        Accepted("the members limit the size of requests"),
        "Maximum request size",
    ),
    flag(
        "max-recv-bytes",
        Integer,
        "2147483647",
        Accepted("the members limit the size of responses"),
        "Maximum response size",
    ),
    flag(
        "max-concurrent-streams",
        Integer,
        "4294967295",
        Accepted("the limit is 200 per connection"),
        "Maximum concurrent streams per client connection",
    ),
    flag(
        "grpc-keepalive-min-time",
        Duration,
        "5s",
        Accepted("clients are never disconnected for pinging too often"),
        "Minimum interval between client pings",
    ),
    flag(
        "grpc-keepalive-interval",
        Duration,
        "2h0m0s",
        Accepted("the operating system detects dead clients"),
        "Interval between pings to clients",
    ),
    flag(
        "grpc-keepalive-timeout",
        Duration,
        "20s",
        Accepted("the operating system detects dead clients"),
        "Timeout for a client's response to a ping",
    ),
];

/// Runs the proxy until SIGTERM or SIGINT.
pub fn run(arguments: &[String]) -> Result<ExitCode> {
    super::run_proxy("grpc-proxy", &TABLE, arguments, configure, GrpcProxy::serve)
}

fn configure(settings: &Settings) -> Result<GrpcProxy> {
    let path =
        |flag: &str| Some(settings.text(flag)).filter(|text| !text.is_empty()).map(PathBuf::from);
    let skip_verify = settings.is_enabled("insecure-skip-tls-verify");
    let files = ClientFiles {
        ca: path("cacert"),
        identity: path("cert").zip(path("key")),
        trusts_anyone: skip_verify,
    };
    if let Some((cert, _)) = &files.identity {
        // Members use the common name as the user name, so all of the proxy's clients would be
        // authenticated as that user.
        let name = kontiki_store::tls::common_name(cert)
            .map_err(|error| anyhow!("--cert {cert:?}: {error}"))?;
        if let Some(name) = name.filter(|name| !name.is_empty()) {
            bail!(
                "cert has non empty Common Name ({name}): all clients would be authenticated as \
                 that user"
            );
        }
    }
    let scheme = if skip_verify || files.ca.is_some() || files.identity.is_some() {
        "https"
    } else {
        "http"
    };
    let url = |endpoint: String| {
        if endpoint.contains("://") { endpoint } else { format!("{scheme}://{endpoint}") }
    };
    let listen = settings.text("listen-addr").to_owned();
    let mut identity = match (path("cert-file"), path("key-file")) {
        (Some(cert), Some(key)) => {
            Some(TlsFiles { cert, key, ca: path("trusted-ca-file"), ..TlsFiles::default() })
        }
        (None, None) if settings.is_enabled("auto-tls") => {
            let host = listen.rsplit_once(':').map_or("", |(host, _)| host).to_owned();
            let directory = PathBuf::from(settings.text("data-dir")).join("fixtures").join("proxy");
            let years = u32::try_from(settings.integer("self-signed-cert-validity")).unwrap_or(1);
            Some(
                self_signed::load_or_generate(&directory, &[host], years)
                    .map_err(|error| anyhow!("--auto-tls: {error}"))?,
            )
        }
        (None, None) => None,
        _ => bail!("--cert-file and --key-file must both be present"),
    };
    if let Some(identity) = &mut identity {
        identity.revoked = path("client-crl-file");
        super::options::apply_tls_versions(
            settings,
            &settings.list("listen-cipher-suites"),
            identity,
        )?;
    }
    let members = settings.list("endpoints").into_iter().map(url).collect();
    Ok(GrpcProxy {
        listen,
        members,
        files,
        identity,
        sync_interval: settings.duration("endpoints-auto-sync-interval"),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn parse_flags(arguments: &[&str]) -> Result<GrpcProxy, Vec<String>> {
        let arguments: Vec<String> =
            arguments.iter().map(|argument| (*argument).to_owned()).collect();
        configure(&Settings::new(&TABLE, &arguments, &Default::default())?)
            .map_err(|error| vec![format!("{error:#}")])
    }

    #[test]
    fn flags_determine_member_urls_and_are_validated() {
        assert_eq!(parse_flags(&[]).unwrap().members, ["http://127.0.0.1:2379"]);
        let secure = parse_flags(&["--endpoints=a:1,http://b:2", "--cacert=c"]).unwrap();
        assert_eq!(secure.members, ["https://a:1", "http://b:2"]);
        let errors = parse_flags(&["--namespace=a/"]).unwrap_err();
        assert_eq!(errors, ["--namespace cannot be honoured: requests are forwarded unchanged"]);
        assert!(parse_flags(&["--cert-file=a"]).is_err());
    }

    #[test]
    fn client_certificate_with_common_name_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let files =
            self_signed::load_or_generate(directory.path(), &["localhost".to_owned()], 1).unwrap();
        let cert = format!("--cert={}", files.cert.display());
        let errors = parse_flags(&[&cert, "--key=k"]).unwrap_err();
        assert!(errors[0].starts_with("cert has non empty Common Name"), "{errors:?}");
    }
}
