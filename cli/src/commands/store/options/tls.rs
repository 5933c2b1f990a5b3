//! TLS options for client and peer connections: certificates, trusted CAs and protocol versions.

use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow, bail};
use kontiki_store::tls::self_signed;
use kontiki_store::{EndpointUrl, Options, TlsFiles};

use super::collect_error;
use crate::flags::Settings;

/// Flag name prefixes of the client and peer TLS settings.
const CLIENT_PREFIX: &str = "";
const PEER_PREFIX: &str = "peer-";

pub(super) fn apply_tls(settings: &Settings, options: &mut Options, errors: &mut Vec<String>) {
    let hosts = |endpoints: &[EndpointUrl]| -> Vec<String> {
        // A certificate's SANs must be ASCII.
        let names = endpoints
            .iter()
            .map(EndpointUrl::host)
            .filter(|host| !host.is_empty() && host.is_ascii());
        names.map(str::to_owned).collect()
    };
    let years = u32::try_from(settings.integer("self-signed-cert-validity")).unwrap_or(1);
    let directory = |name: &str| options.data_dir.join("fixtures").join(name);
    let clients_secure =
        options.listen_client.iter().chain(&options.listen_client_http).any(|listen| listen.tls);
    let metrics_secure = options.listen_metrics.iter().any(|listen| listen.tls);
    let peers_secure = options.listen_peer.iter().any(|listen| listen.tls);
    let client = tls_files(
        settings,
        CLIENT_PREFIX,
        &directory("client"),
        &hosts(&options.listen_client),
        years,
    );
    let peer =
        tls_files(settings, PEER_PREFIX, &directory("peer"), &hosts(&options.listen_peer), years);
    let client = collect_error(client, errors).flatten();
    let peer = collect_error(peer, errors).flatten();
    if clients_secure && client.is_none() {
        errors.push(
            "TLS key/cert (--cert-file, --key-file) must be provided for client url with HTTPS \
             scheme"
                .to_owned(),
        );
    } else if metrics_secure && client.is_none() {
        errors.push(
            "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url"
                .to_owned(),
        );
    }
    if peers_secure && peer.is_none() {
        errors.push(
            "TLS key/cert (--peer-cert-file, --peer-key-file) must be provided for peer url with \
             HTTPS scheme"
                .to_owned(),
        );
    }
    options.client_tls = client;
    options.certificates_name_users = settings.is_enabled("client-cert-auth");
    options.peer_tls = peer;
}

fn tls_files(
    settings: &Settings,
    prefix: &str,
    directory: &Path,
    hosts: &[String],
    years: u32,
) -> Result<Option<TlsFiles>> {
    let path = |flag: &str| {
        Some(settings.text(&format!("{prefix}{flag}")))
            .filter(|text| !text.is_empty())
            .map(PathBuf::from)
    };
    let mut files = match (path("cert-file"), path("key-file")) {
        (Some(cert), Some(key)) => TlsFiles { cert, key, ..TlsFiles::default() },
        (None, None) if settings.is_enabled(&format!("{prefix}auto-tls")) => {
            self_signed::load_or_generate(directory, hosts, years)
                .map_err(|error| anyhow!("--{prefix}auto-tls: {error}"))?
        }
        (None, None) => return Ok(None),
        _ => {
            bail!("--{prefix}cert-file and --{prefix}key-file must both be present");
        }
    };
    files.ca = path("trusted-ca-file");
    let requires_client_cert = settings.is_enabled(&format!("{prefix}client-cert-auth"));
    if requires_client_cert && files.ca.is_none() {
        bail!(
            "--{prefix}client-cert-auth needs --{prefix}trusted-ca-file: the trusted CAs must be \
             specified"
        );
    }
    if prefix == PEER_PREFIX {
        if files.ca.is_none() && !files.trusts_anyone {
            // Only a warning, as in etcd: the network may already restrict the port to peers.
            tracing::warn!(
                "without --peer-trusted-ca-file any client that reaches the peer port is accepted \
                 as a peer"
            );
        }
        if path("client-cert-file").is_some() != path("client-key-file").is_some() {
            bail!(
                "--peer-client-cert-file and --peer-client-key-file must both be present \
                        or both absent"
            );
        }
        files.client = path("client-cert-file").zip(path("client-key-file"));
        files.common_names = settings.list("peer-cert-allowed-cn");
        files.host_names = settings.list("peer-cert-allowed-hostname");
        files.revoked = path("crl-file");
        files.from_their_address = !settings.is_enabled("peer-skip-client-san-verification");
    } else {
        files.host_names = settings.list("client-cert-allowed-hostname");
        files.revoked = path("client-crl-file");
    }
    apply_tls_versions(settings, &settings.list("cipher-suites"), &mut files)?;
    Ok(Some(files))
}

/// Sets and validates the TLS versions and cipher suites.
pub fn apply_tls_versions(
    settings: &Settings,
    cipher_suites: &[String],
    files: &mut TlsFiles,
) -> Result<()> {
    files.cipher_suites = cipher_suites.to_vec();
    files.only_tls13 = settings.text("tls-min-version") == "TLS1.3";
    files.only_tls12 = settings.text("tls-max-version") == "TLS1.2";
    for (flag, value) in
        ["tls-min-version", "tls-max-version"].map(|flag| (flag, settings.text(flag)))
    {
        if !matches!(value, "" | "TLS1.2" | "TLS1.3") {
            bail!("--{flag} {value:?}: expected TLS1.2 or TLS1.3");
        }
    }
    if files.only_tls12 && files.only_tls13 {
        bail!("min version (TLS1.3) is greater than max version (TLS1.2)");
    }
    if files.only_tls13 && !files.cipher_suites.is_empty() {
        bail!("cipher suites cannot be configured when only TLS1.3 is enabled");
    }
    Ok(())
}
