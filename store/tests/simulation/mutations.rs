//! The injected bugs, and the checks that must detect each of them.

use kontiki_store::fault::InjectedBug;

use crate::forgery::Forgery;

/// An injected bug in the store, or in the machine under it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Injection {
    /// A bug in the production code.
    Store(InjectedBug),
    /// The disks report successful syncs without making data durable.
    IgnoredSyncs,
    /// The network tampers with messages.
    Network(Forgery),
    /// Until the healing phase, clocks run at double speed, even in runs that check leases.
    FastClocks,
}

/// A named injected bug and the checks expected to detect it.
pub struct Mutation {
    /// The value for `--mutation`.
    pub name: &'static str,
    /// The bug to inject.
    pub injection: Injection,
    /// Names of the checks, at least one of which must detect the bug.
    pub detected_by: &'static [&'static str],
    /// The seed that most recently detected the bug. The search starts at this seed and wraps
    /// around.
    pub seed: u64,
}

const fn store(
    name: &'static str,
    bug: InjectedBug,
    detected_by: &'static [&'static str],
    seed: u64,
) -> Mutation {
    Mutation { name, injection: Injection::Store(bug), detected_by, seed }
}

pub const MUTATIONS: [Mutation; 15] = [
    store("stale-read", InjectedBug::StaleRead, &["linearizability"], 1),
    store("skipped-event", InjectedBug::SkippedEvent, &["watch"], 1),
    store("repeated-event", InjectedBug::RepeatedEvent, &["watch"], 1),
    store("late-waking", InjectedBug::LateWaking, &["watch"], 1),
    // openraft's own assertions often detect this bug first.
    store(
        "early-acknowledgement",
        InjectedBug::EarlyAcknowledgement,
        &["linearizability", "watch", "panic"],
        21,
    ),
    store("purge-unflushed", InjectedBug::PurgeUnflushed, &["start", "panic"], 2),
    store("forwarded-twice", InjectedBug::ForwardedTwice, &["linearizability"], 1),
    store("early-expiry", InjectedBug::EarlyExpiry, &["lease"], 1),
    store("late-refusal", InjectedBug::LateRefusal, &["linearizability"], 31),
    store("cleans-too-much", InjectedBug::CleansTooMuch, &["past", "linearizability", "watch"], 3),
    store(
        "believes-records",
        InjectedBug::BelievesRecords,
        &["start", "linearizability", "watch", "past", "hash_kv", "agreement", "panic"],
        148,
    ),
    Mutation {
        name: "lying-disks",
        injection: Injection::IgnoredSyncs,
        detected_by: &["linearizability", "watch"],
        seed: 12,
    },
    Mutation {
        name: "replayed-answer",
        injection: Injection::Network(Forgery::ReplayedResponse),
        detected_by: &["linearizability"],
        seed: 2,
    },
    Mutation {
        name: "altered-entry",
        injection: Injection::Network(Forgery::AlteredEntry),
        detected_by: &["hash_kv", "divergence"],
        seed: 1,
    },
    Mutation {
        name: "fast-clocks",
        injection: Injection::FastClocks,
        detected_by: &["lease"],
        seed: 1,
    },
];

/// Looks up a mutation by name.
pub fn by_name(name: &str) -> Option<&'static Mutation> {
    MUTATIONS.iter().find(|mutation| mutation.name == name)
}
