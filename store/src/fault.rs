//! Bugs that can be injected into production code, so that the simulation can prove that its checks detect them. Without the
//! `simulation` feature, which no release enables, none can be injected and the compiler removes them all.

// Alias that keeps the earlier public path working.
#[doc(hidden)]
pub use self::InjectedBug as Mistake;

/// A bug that the simulation can inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum InjectedBug {
    /// A linearizable read answers from what is here, without asking anyone.
    StaleRead = 1,
    /// A watch leaves an event out now and then.
    SkippedEvent,
    /// A watch tells an event twice now and then.
    RepeatedEvent,
    /// A follower acknowledges entries before it has them.
    EarlyAcknowledgement,
    /// The log is purged up to where the state machine is, flushed or not.
    PurgeUnflushed,
    /// Proposals are forwarded to the leader twice.
    ForwardedTwice,
    /// A lease ends before its time.
    EarlyExpiry,
    /// A leader that starts again goes on as if it had not been away.
    LeaderRestored,
    /// Proposals are sent again when an earlier leader refuses them late.
    LateRefusal,
    /// Compaction takes the version that was current at its revision as well.
    CleansTooMuch,
    /// A record of the log is believed whatever its checksum says.
    BelievesRecords,
    /// A parked watch goes on behind the revision that woke it now and then.
    LateWaking,
}

#[cfg(feature = "simulation")]
static MADE: std::sync::atomic::AtomicU8 = std::sync::atomic::AtomicU8::new(0);

/// Enables an injected bug for the whole process.
#[cfg(feature = "simulation")]
pub fn make(mistake: InjectedBug) {
    MADE.store(mistake as u8, std::sync::atomic::Ordering::SeqCst);
}

/// Whether an injected bug is enabled.
#[cfg(feature = "simulation")]
#[must_use]
pub fn makes(mistake: InjectedBug) -> bool {
    MADE.load(std::sync::atomic::Ordering::SeqCst) == mistake as u8
}

/// Whether an injected bug is enabled: never, in this build.
#[cfg(not(feature = "simulation"))]
#[must_use]
pub const fn makes(_: InjectedBug) -> bool {
    false
}
