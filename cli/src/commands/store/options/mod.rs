//! Validates the flags and converts them to the store's options.

mod features;
mod tls;
pub(super) mod tuning;
mod urls;

use std::path::PathBuf;

use kontiki_store::{Address, ClusterState, EndpointUrl, Options};

use self::features::features;
use self::tls::identities;
pub(super) use self::tls::versions;
use self::tuning::{auto_compaction, elections, numbers};
use self::urls::{advertised, initial_cluster, parse_url, reject_duplicate_sockets, urls};
use crate::flags::Settings;

/// Returns the store's options, or all validation errors.
pub fn options(settings: &Settings) -> Result<Options, Vec<String>> {
    let mut errors = Vec::new();
    let options = collect(settings, &mut errors);
    if errors.is_empty() { Ok(options) } else { Err(errors) }
}

fn collect(settings: &Settings, errors: &mut Vec<String>) -> Options {
    let name = settings.text("name").to_owned();
    let data_dir = match settings.text("data-dir") {
        "" => PathBuf::from(format!("{name}.etcd")),
        path => PathBuf::from(path),
    };
    let listen = |flag: &str, errors: &mut Vec<String>| -> Vec<EndpointUrl> {
        urls(settings, flag)
            .iter()
            .filter_map(|url| collect_error(parse_url(flag, url), errors))
            .collect()
    };
    let nowhere = EndpointUrl { address: Address::Port(String::new()), tls: false };
    let mut options = Options::new(&name, data_dir, nowhere.clone(), nowhere);
    options.listen_client = listen("listen-client-urls", errors);
    options.listen_client_http = listen("listen-client-http-urls", errors);
    options.listen_metrics = listen("listen-metrics-urls", errors);
    options.extensive_metrics = settings.text("metrics") == "extensive";
    options.listen_peer = listen("listen-peer-urls", errors);
    reject_duplicate_sockets(settings, errors);
    options.log_dir =
        Some(settings.text("wal-dir")).filter(|path| !path.is_empty()).map(PathBuf::from);
    options.advertise_client_urls = advertised(settings, "advertise-client-urls", errors);
    options.advertise_peer_urls = advertised(settings, "initial-advertise-peer-urls", errors);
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
    options.force_new_cluster = settings.is_on("force-new-cluster");
    options.auto_compaction = collect_error(auto_compaction(settings), errors).flatten();
    numbers(settings, &mut options, errors);
    elections(settings, &mut options, errors);
    identities(settings, &mut options, errors);
    features(settings, &mut options, errors);
    options
}

fn collect_error<T>(result: Result<T, String>, errors: &mut Vec<String>) -> Option<T> {
    result.map_err(|error| errors.push(error)).ok()
}

#[cfg(test)]
mod tests;
