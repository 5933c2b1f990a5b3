//! Mistakes made on purpose, and the checks that must find them.

use kontiki_store::fault::Mistake;

use crate::forgery::Forgery;

/// A mistake of the store, or of the machine under it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Made {
    /// By production code.
    Store(Mistake),
    /// The disks say that they synced, and did not.
    LyingDisks,
    /// The network hands on what nobody has sent.
    Network(Forgery),
    /// Until everything heals, the clocks run twice as fast as time, also in a world whose leases rely on them.
    FastClocks,
}

/// One mistake, under a name, and how what finds it begins.
pub struct Mutation {
    /// Its name.
    pub name: &'static str,
    /// What is wrong.
    pub made: Made,
    /// The checks of which one must find it.
    pub found_by: &'static [&'static str],
    /// The seed that found it last: there the search begins, and goes on through all others.
    pub seed: u64,
}

const fn store(name: &'static str, mistake: Mistake, found_by: &'static [&'static str], seed: u64) -> Mutation {
    Mutation { name, made: Made::Store(mistake), found_by, seed }
}

/// All of them.
pub const MUTATIONS: [Mutation; 16] = [
    store("stale-read", Mistake::StaleRead, &["linearizability"], 1),
    store("skipped-event", Mistake::SkippedEvent, &["watch"], 1),
    store("repeated-event", Mistake::RepeatedEvent, &["watch"], 1),
    store("late-waking", Mistake::LateWaking, &["watch"], 1),
    // openraft's own assertions are often the first to notice.
    store("early-acknowledgement", Mistake::EarlyAcknowledgement, &["linearizability", "watch", "panic"], 21),
    store("purge-unflushed", Mistake::PurgeUnflushed, &["start", "panic"], 2),
    store("forwarded-twice", Mistake::ForwardedTwice, &["linearizability"], 1),
    store("early-expiry", Mistake::EarlyExpiry, &["lease"], 1),
    store("leader-restored", Mistake::LeaderRestored, &["linearizability", "watch", "agreement"], 10),
    store("late-refusal", Mistake::LateRefusal, &["linearizability"], 31),
    store("cleans-too-much", Mistake::CleansTooMuch, &["past", "linearizability", "watch"], 3),
    store(
        "believes-records",
        Mistake::BelievesRecords,
        &["start", "linearizability", "watch", "past", "hash_kv", "agreement", "panic"],
        148,
    ),
    Mutation { name: "lying-disks", made: Made::LyingDisks, found_by: &["linearizability", "watch"], seed: 12 },
    Mutation { name: "replayed-answer", made: Made::Network(Forgery::ReplayedAnswer), found_by: &["linearizability"], seed: 2 },
    Mutation { name: "altered-entry", made: Made::Network(Forgery::AlteredEntry), found_by: &["hash_kv"], seed: 1 },
    Mutation { name: "fast-clocks", made: Made::FastClocks, found_by: &["lease"], seed: 1 },
];

/// The mutation of a name.
pub fn named(name: &str) -> Option<&'static Mutation> {
    MUTATIONS.iter().find(|mutation| mutation.name == name)
}
