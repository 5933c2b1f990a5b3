//! etcd's feature gates and their equivalent flags.

use std::net::IpAddr;

use kontiki_store::{EndpointUrl, Options};

use crate::flags::Settings;

/// The recognized etcd feature gates.
const GATES: [&str; 9] = [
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

pub(super) fn features(settings: &Settings, options: &mut Options, errors: &mut Vec<String>) {
    options.initial_corrupt_check = settings.is_on("initial-corrupt-check");
    options.leaves_to_defragment = settings.is_on("stop-grpc-service-on-defrag");
    let compared = settings.duration("compact-hash-check-time");
    options.compaction_check_interval =
        settings.is_on("compact-hash-check-enabled").then_some(compared);
    for gate in settings.list("feature-gates") {
        let (name, value) = gate.split_once('=').unwrap_or((&gate, ""));
        let on = match value {
            "true" => true,
            "false" => false,
            _ => {
                errors.push(format!("missing bool value for feature gate {name:?}"));
                continue;
            }
        };
        match name {
            "InitialCorruptCheck" => options.initial_corrupt_check = on,
            "StopGRPCServiceOnDefrag" => options.leaves_to_defragment = on,
            "CompactHashCheck" => options.compaction_check_interval = on.then_some(compared),
            "SetMemberLocalAddr" => {
                options.peer_address = own_address(&options.advertise_peer_urls).filter(|_| on)
            }
            known if GATES.contains(&known) => {}
            _ => errors.push(format!("unrecognized feature gate: {name}")),
        }
    }
}

/// Returns the first IP address in the advertised peer URLs that is neither loopback nor
/// unspecified.
fn own_address(urls: &[String]) -> Option<IpAddr> {
    let places = urls.iter().filter_map(|url| url.parse::<EndpointUrl>().ok());
    let mut addresses = places.filter_map(|place| place.host().parse::<IpAddr>().ok());
    addresses.find(|address| !address.is_loopback() && !address.is_unspecified())
}
