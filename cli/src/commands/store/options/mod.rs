//! Validates the flags and converts them to the store's options.

mod features;
mod tls;
pub(super) mod tuning;
mod urls;

use std::path::PathBuf;

use kontiki_store::{Address, ClusterState, EndpointUrl, Options};

use self::features::apply_feature_gates;
use self::tls::apply_tls;
pub(super) use self::tls::apply_tls_versions;
use self::tuning::{apply_election_timing, apply_tuning, auto_compaction};
use self::urls::{
    advertised_urls, initial_cluster, parse_url, reject_duplicate_sockets, unique_urls,
};
use crate::flags::Settings;

/// Returns the store's options, or all validation errors.
pub fn from_settings(settings: &Settings) -> Result<Options, Vec<String>> {
    let mut errors = Vec::new();
    let options = build(settings, &mut errors);
    if errors.is_empty() { Ok(options) } else { Err(errors) }
}

fn build(settings: &Settings, errors: &mut Vec<String>) -> Options {
    let name = settings.text("name").to_owned();
    let data_dir = match settings.text("data-dir") {
        "" => PathBuf::from(format!("{name}.etcd")),
        path => PathBuf::from(path),
    };
    let listen = |flag: &str, errors: &mut Vec<String>| -> Vec<EndpointUrl> {
        unique_urls(settings, flag)
            .iter()
            .filter_map(|url| collect_error(parse_url(flag, url), errors))
            .collect()
    };
    let placeholder = EndpointUrl { address: Address::Port(String::new()), tls: false };
    let mut options = Options::new(&name, data_dir, placeholder.clone(), placeholder);
    options.listen_client = listen("listen-client-urls", errors);
    options.listen_client_http = listen("listen-client-http-urls", errors);
    options.listen_metrics = listen("listen-metrics-urls", errors);
    options.extensive_metrics = settings.text("metrics") == "extensive";
    options.listen_peer = listen("listen-peer-urls", errors);
    reject_duplicate_sockets(settings, errors);
    options.log_dir =
        Some(settings.text("wal-dir")).filter(|path| !path.is_empty()).map(PathBuf::from);
    options.advertise_client_urls = advertised_urls(settings, "advertise-client-urls", errors);
    options.advertise_peer_urls = advertised_urls(settings, "initial-advertise-peer-urls", errors);
    options.initial_cluster = initial_cluster(settings, &name, errors);
    options.initial_cluster_token = settings.text("initial-cluster-token").to_owned();
    options.initial_cluster_state = match settings.text("initial-cluster-state") {
        "new" => ClusterState::New,
        "existing" => ClusterState::Existing,
        other => {
            errors.push(format!(
                "invalid value {other:?} for --initial-cluster-state: expected new or existing"
            ));
            ClusterState::New
        }
    };
    options.force_new_cluster = settings.is_enabled("force-new-cluster");
    options.auto_compaction = collect_error(auto_compaction(settings), errors).flatten();
    apply_tuning(settings, &mut options, errors);
    apply_election_timing(settings, &mut options, errors);
    apply_tls(settings, &mut options, errors);
    apply_feature_gates(settings, &mut options, errors);
    options
}

fn collect_error<T>(result: anyhow::Result<T>, errors: &mut Vec<String>) -> Option<T> {
    result.map_err(|error| errors.push(format!("{error:#}"))).ok()
}

#[cfg(test)]
mod tests;
