//! All limits of the store, each with its rationale.

use std::time::Duration;

// Released names, kept for backward compatibility.
#[doc(hidden)]
pub use self::{
    CLIENT_RESPONSE_BYTES_MAX as CLIENT_ANSWER_BYTES_MAX, KEYS_PER_SPAN as KEYS_FOR_A_SPAN,
    SNAPSHOT_CHUNK_BYTES as SNAPSHOT_PART_BYTES, SPAN_DELTAS_MAX as SPAN_STEPS_MAX,
    SPANS_BASELINE as SPANS_ALWAYS, WATCH_CHUNK_BYTES as WATCH_PIECE_BYTES,
};

/// Operations in one branch of a transaction: etcd's default.
pub const TXN_OPERATIONS_MAX: usize = 128;

/// Nesting depth of transactions. Each level is two protobuf messages, and decoding stops at a
/// depth of 100, including the peer protocol's wrappers. No member could apply a deeper log entry.
pub const TXN_DEPTH_MAX: usize = 40;

/// Maximum total size of keys and values for which a member hashes its history at each compaction,
/// to serve later `HashKV` requests at the compact revision. Hashing a larger store would take too
/// long.
pub const HASHED_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Size of one request: etcd's default of 1.5 MiB, which clients expect.
pub const REQUEST_BYTES_MAX: usize = 1536 * 1024;

/// Maximum lease TTL, as in etcd.
pub const LEASE_TTL_SECONDS_MAX: i64 = 9_000_000_000;

/// Minimum lease TTL, long enough to outlast an election: etcd's default.
pub const LEASE_TTL_SECONDS_MIN: i64 = 2;

/// Responses queued for an in-process watcher, or chunks queued for a gRPC stream. A watch that
/// falls further behind reads from history.
pub const WATCH_QUEUE_MAX: usize = 16;

/// Size at which a stream's buffered watch responses are sent as one chunk. A single response may
/// be larger.
pub const WATCH_CHUNK_BYTES: usize = 32 * 1024;

/// Events in one watch response, unless one revision alone has more.
pub const WATCH_BATCH_EVENTS_MAX: usize = 1000;

/// Bytes of keys and values in one watch response, unless a single revision has more. A stalled
/// consumer holds a full queue of such responses.
pub const WATCH_BATCH_BYTES_MAX: usize = 64 * 1024;

/// How long a proposal waits for its result: etcd's 5 s plus two elections.
pub const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(7);

/// Timeout for reading the headers of an HTTP/1 request, including the idle time before it. etcd
/// uses the same value for a connection's first request. Many clients keep a connection open to
/// poll once a minute.
pub const CLIENT_HEADERS_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// Maximum bytes of recent log entries cached in memory for replication and for the state machine.
pub const LOG_CACHE_BYTES_MAX: usize = 2 * 1024 * 1024;

/// Maximum number of writes queued for the log thread. Enough for more than ten seconds of writes.
pub const LOG_COMMANDS_MAX: usize = 256 * 1024;

/// Bytes queued for the log thread. Beyond this or `LOG_COMMANDS_MAX`, Raft blocks, including
/// heartbeats. The limit lets a busy leader keep committing through its followers while its own
/// disk stalls for ten seconds.
pub const LOG_WAITING_BYTES_MAX: usize = 256 * 1024 * 1024;

/// Size of a log segment: small relative to the retained log, large relative to one write.
pub const LOG_SEGMENT_BYTES: usize = 8 * 1024 * 1024;

/// Size of the first log segment, which is smaller because a new member waits for its creation.
pub const LOG_FIRST_SEGMENT_BYTES: usize = 1024 * 1024;

/// Bytes that share one fsync of the log. Larger groups would only add latency.
pub const LOG_GROUP_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Bytes of proposals in one log entry. A larger proposal gets an entry of its own.
pub const BATCH_BYTES_MAX: usize = 512 * 1024;

/// Proposals in one log entry.
pub const BATCH_PROPOSALS_MAX: usize = 1000;

/// Proposals that wait to be sent.
pub const PROPOSALS_WAITING_MAX: usize = 10_000;

/// Bytes of recent events kept in memory to serve synced watches.
pub const RECENT_EVENTS_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Maximum number of keys written inline on the Raft thread. A small entry can delete any number of
/// keys, and applying it must not delay heartbeats.
pub const IN_PLACE_KEYS_MAX: usize = 2000;

/// Maximum number of keys in each of the two generations of the latest-version lookup cache. Enough
/// for the Leases of a large cluster's nodes.
pub const LOOKUPS_MAX: usize = 7000;

/// Bytes in each of the two generations of the lookup cache. Each may exceed this by one value.
pub const LOOKUPS_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Initial number of keys in a span, a key range with a cached count. A paginated list scans about
/// this many keys beyond its page, and sums span counts for the rest.
pub const SPAN_KEYS: usize = 512;

/// Maximum number of key-count changes that a span retains, one per revision, at 16 bytes each.
/// Counting at a revision older than the retained changes scans the span once.
pub const SPAN_DELTAS_MAX: usize = 128;

/// Maximum length of the key at which a span begins.
pub const SPAN_BOUND_BYTES_MAX: usize = 1024;

/// One span is allowed per this many stored keys. A span takes at most 3.3 KB, which is under 40
/// bytes per key.
pub const KEYS_PER_SPAN: usize = 128;

/// Number of spans allowed regardless of the number of keys.
pub const SPANS_BASELINE: usize = 64;

/// Maximum size of a message between peers. Large enough for a batch of large entries.
pub const PEER_MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Bytes of entries in one append, unless a single entry is larger; the same as in etcd. A lagging
/// follower catches up in several appends, so that other writes can interleave.
pub const APPEND_BYTES_MAX: usize = 1024 * 1024;

/// Size of one chunk of a snapshot file.
pub const SNAPSHOT_CHUNK_BYTES: usize = 256 * 1024;

/// Size of one response to a client. As in etcd, range responses may be very large.
pub const CLIENT_RESPONSE_BYTES_MAX: usize = 512 * 1024 * 1024;

/// Watches on one stream.
pub const WATCHES_PER_STREAM_MAX: usize = 10_000;
