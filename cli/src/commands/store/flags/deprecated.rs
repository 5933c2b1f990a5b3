//! etcd's deprecated `experimental-` flag names.

use super::{FLAGS, member::NO_BBOLT};
use crate::flags::{
    Flag,
    Kind::Bool,
    Support::{Accepted, Honoured},
    flag,
};

/// Maps deprecated `experimental-` names to their entries in `EXPERIMENTAL_ONLY`.
const EXPERIMENTAL_NAMES: &[(&str, &str)] = &[
    ("experimental-initial-corrupt-check", "initial-corrupt-check"),
    ("experimental-compact-hash-check-enabled", "compact-hash-check-enabled"),
    ("experimental-enable-lease-checkpoint", "enable-lease-checkpoint"),
    ("experimental-enable-lease-checkpoint-persist", "enable-lease-checkpoint-persist"),
    ("experimental-txn-mode-write-with-shared-buffer", "txn-mode-write-with-shared-buffer"),
    ("experimental-stop-grpc-service-on-defrag", "stop-grpc-service-on-defrag"),
];

/// Flags that are accepted only with the deprecated `experimental-` prefix.
const EXPERIMENTAL_ONLY: &[Flag] = &[
    flag(
        "initial-corrupt-check",
        Bool,
        "false",
        Honoured,
        "Check for corruption across members before serving",
    ),
    flag(
        "compact-hash-check-enabled",
        Bool,
        "false",
        Honoured,
        "Compare the members' hashes after compactions",
    ),
    flag(
        "enable-lease-checkpoint",
        Bool,
        "false",
        Accepted("leases are always checkpointed"),
        "Checkpoint the remaining TTL of leases",
    ),
    flag(
        "enable-lease-checkpoint-persist",
        Bool,
        "false",
        Accepted("leases are always checkpointed"),
        "Persist the remaining TTL of leases",
    ),
    flag(
        "txn-mode-write-with-shared-buffer",
        Bool,
        "true",
        Accepted(NO_BBOLT),
        "Use a shared buffer in write transactions",
    ),
    flag(
        "stop-grpc-service-on-defrag",
        Bool,
        "false",
        Honoured,
        "Make clients fail over during defragmentation",
    ),
];

/// Resolves a deprecated flag name.
pub(super) fn resolve(name: &str) -> Option<&'static Flag> {
    let by_name = |name: &str| FLAGS.iter().chain(EXPERIMENTAL_ONLY).find(|flag| flag.name == name);
    match EXPERIMENTAL_NAMES.iter().find(|(old, _)| *old == name) {
        Some((_, new)) => by_name(new),
        None => name.strip_prefix("experimental-").and_then(by_name),
    }
}
