//! etcd's feature gates and their equivalent flags.

use std::net::IpAddr;

use kontiki_store::{EndpointUrl, Options};

use crate::flags::Settings;

/// The recognized etcd feature gates.
const FEATURE_GATES: [&str; 9] = [
    "InitialCorruptCheck",
    "CompactHashCheck",
    "LeaseCheckpoint",
    "LeaseCheckpointPersist",
    "StopGRPCServiceOnDefrag",
    "TxnModeWriteWithSharedBuffer",
    "FastLeaseKeepAlive",
    "PriorityRequest",
    "SetMemberLocalAddr",
];

pub(super) fn apply_feature_gates(
    settings: &Settings,
    options: &mut Options,
    errors: &mut Vec<String>,
) {
    options.initial_corrupt_check = settings.is_enabled("initial-corrupt-check");
    options.leaves_to_defragment = settings.is_enabled("stop-grpc-service-on-defrag");
    let hash_check_interval = settings.duration("compact-hash-check-time");
    options.compaction_check_interval =
        settings.is_enabled("compact-hash-check-enabled").then_some(hash_check_interval);
    for gate in settings.list("feature-gates") {
        let (name, value) = gate.split_once('=').unwrap_or((&gate, ""));
        let is_enabled = match value {
            "true" => true,
            "false" => false,
            _ => {
                errors.push(format!("missing bool value for feature gate {name:?}"));
                continue;
            }
        };
        match name {
            "InitialCorruptCheck" => options.initial_corrupt_check = is_enabled,
            "StopGRPCServiceOnDefrag" => options.leaves_to_defragment = is_enabled,
            "CompactHashCheck" => {
                options.compaction_check_interval = is_enabled.then_some(hash_check_interval);
            }
            "SetMemberLocalAddr" => {
                options.peer_address =
                    local_peer_address(&options.advertise_peer_urls).filter(|_| is_enabled);
            }
            gate_name if FEATURE_GATES.contains(&gate_name) => {}
            _ => errors.push(format!("unrecognized feature gate: {name}")),
        }
    }
}

/// Returns the first IP address in the advertised peer URLs that is neither loopback nor
/// unspecified.
fn local_peer_address(urls: &[String]) -> Option<IpAddr> {
    let endpoints = urls.iter().filter_map(|url| url.parse::<EndpointUrl>().ok());
    let mut addresses = endpoints.filter_map(|endpoint| endpoint.host().parse::<IpAddr>().ok());
    addresses.find(|address| !address.is_loopback() && !address.is_unspecified())
}
