//! Bugs that can be injected into production code, so that the simulation can prove that its checks
//! detect them. Without the `simulation` feature, which no release enables, none can be injected
//! and the compiler removes them all.

// Alias for backward compatibility.
#[doc(hidden)]
pub use self::InjectedBug as Mistake;

// Released names, kept for backward compatibility.
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub use self::inject as make;
#[doc(hidden)]
pub use self::is_injected as makes;

/// A bug that the simulation can inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum InjectedBug {
    /// A linearizable read is served from local state without a read index.
    StaleRead = 1,
    /// A watch occasionally skips an event.
    SkippedEvent,
    /// A watch occasionally sends an event twice.
    RepeatedEvent,
    /// A follower acknowledges entries before it has them.
    EarlyAcknowledgement,
    /// The log is purged up to the applied index, whether or not the state is flushed.
    PurgeUnflushed,
    /// Proposals are forwarded to the leader twice.
    ForwardedTwice,
    /// A lease expires before its TTL has elapsed.
    EarlyExpiry,
    /// Has no effect, because openraft cannot resume a term without an election. Part of the
    /// released API.
    LeaderRestored,
    /// Proposals are resent after a late rejection from a previous leader.
    LateRefusal,
    /// Compaction also removes the version that was current at the compact revision.
    CleansTooMuch,
    /// Log records are accepted without verifying their checksums.
    BelievesRecords,
    /// A parked watch occasionally skips the revision that woke it.
    LateWaking,
}

#[cfg(feature = "simulation")]
static INJECTED: std::sync::atomic::AtomicU8 = std::sync::atomic::AtomicU8::new(0);

/// Enables an injected bug for the whole process.
#[cfg(feature = "simulation")]
pub fn inject(bug: InjectedBug) {
    INJECTED.store(bug as u8, std::sync::atomic::Ordering::SeqCst);
}

/// Whether an injected bug is enabled.
#[cfg(feature = "simulation")]
#[must_use]
pub fn is_injected(bug: InjectedBug) -> bool {
    INJECTED.load(std::sync::atomic::Ordering::SeqCst) == bug as u8
}

/// Whether an injected bug is enabled: never, in this build.
#[cfg(not(feature = "simulation"))]
#[must_use]
pub const fn is_injected(_: InjectedBug) -> bool {
    false
}
