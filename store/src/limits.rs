//! All limits of the store, each with its rationale.

use std::time::Duration;

/// Operations in one branch of a transaction: etcd's default.
pub const TXN_OPERATIONS_MAX: usize = 128;

/// Transactions in one another. Each is two messages; inside of what members wrap them in, messages are read down to a
/// hundred in one another: an entry of the log beyond that could be applied by nobody.
pub const TXN_DEPTH_MAX: usize = 40;

/// Bytes of the keys and values that a member hashes at each compaction, for whoever asks for that revision's hash later: more would
/// take longer than the answer is worth.
pub const HASHED_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Bytes of one request: etcd's default of 1.5 MiB, so that clients meet the limit they know.
pub const REQUEST_BYTES_MAX: usize = 1536 * 1024;

/// Seconds that a lease may live: etcd's bound.
pub const LEASE_TTL_SECONDS_MAX: i64 = 9_000_000_000;

/// Seconds that a lease lives at least, so that it outlasts an election: etcd's default.
pub const LEASE_TTL_SECONDS_MIN: i64 = 2;

/// Watch responses that wait for a consumer, or pieces of many that wait for the client of a stream; behind them watches read
/// from history.
pub const WATCH_QUEUE_MAX: usize = 16;

/// Bytes of the responses that go to the client of a stream in one piece, unless one response alone has more.
pub const WATCH_PIECE_BYTES: usize = 32 * 1024;

/// Events in one watch response, unless one revision alone has more.
pub const WATCH_BATCH_EVENTS_MAX: usize = 1000;

/// Bytes of keys and values in one watch response, unless one revision alone has more: a consumer that never reads
/// costs a queue of them.
pub const WATCH_BATCH_BYTES_MAX: usize = 64 * 1024;

/// How long a proposal waits for its result: etcd's 5 s plus two elections.
pub const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(7);

/// How long a client over HTTP/1 may be silent before it has sent the headers of its first or next request: etcd waits as long for
/// the first. Many keep a connection for what they ask every minute.
pub const CLIENT_HEADERS_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// Bytes of the log's newest entries that stay in memory for followers and for apply.
pub const LOG_CACHE_BYTES_MAX: usize = 2 * 1024 * 1024;

/// Writes that wait for the log's thread: more than come in ten seconds.
pub const LOG_COMMANDS_MAX: usize = 256 * 1024;

/// Their bytes. Beyond either limit consensus stands still, heartbeats too: there is room for what a busy leader commits
/// with its followers while its own disk stalls for ten seconds.
pub const LOG_WAITING_BYTES_MAX: usize = 256 * 1024 * 1024;

/// Bytes of one segment of the log: small beside what a member keeps, large beside a write.
pub const LOG_SEGMENT_BYTES: usize = 8 * 1024 * 1024;

/// Bytes of the very first one, which a new member waits for.
pub const LOG_FIRST_SEGMENT_BYTES: usize = 1024 * 1024;

/// Bytes that share one fsync of the log: more would only delay those who wait.
pub const LOG_GROUP_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Bytes of the proposals in one log entry; a single larger proposal travels alone.
pub const BATCH_BYTES_MAX: usize = 512 * 1024;

/// Proposals in one log entry.
pub const BATCH_PROPOSALS_MAX: usize = 1000;

/// Proposals that wait to be sent.
pub const PROPOSALS_WAITING_MAX: usize = 10_000;

/// Bytes of recent events in memory, from which watches that keep up are fed.
pub const RECENT_EVENTS_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Keys that are written on the thread of consensus: a short entry may remove any number, and no heartbeat is to wait for that.
pub const IN_PLACE_KEYS_MAX: usize = 2000;

/// Keys whose newest version is remembered when it was looked for, twice: more than are compared by many transactions at a time.
pub const LOOKUPS_MAX: usize = 512;

/// Bytes of what is remembered so, twice, and one value more each time.
pub const LOOKUPS_BYTES_MAX: usize = 128 * 1024;

/// Keys of a span whose number is remembered, when it is made: a page of a list walks about as many beyond its own, and adds up the rest.
pub const SPAN_KEYS: usize = 512;

/// Revisions in which keys of a span came or went that it remembers, 16 bytes each. For an older one it is walked once.
pub const SPAN_STEPS_MAX: usize = 128;

/// Bytes of a key at which a span begins.
pub const SPAN_BOUND_BYTES_MAX: usize = 1024;

/// Keys that there have to be for each span, which takes 3.3 KB at most: under 40 bytes a key.
pub const KEYS_FOR_A_SPAN: usize = 128;

/// Spans that there may be however few keys there are.
pub const SPANS_ALWAYS: usize = 64;

/// Bytes of one message between peers: a batch of large entries fits.
pub const PEER_MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Bytes of the entries in one append, unless one entry alone has more: a follower that lacks many large ones gets them in several,
/// and the writes of others get their turn between them. etcd's is the same.
pub const APPEND_BYTES_MAX: usize = 1024 * 1024;

/// Bytes of one part of a snapshot's file.
pub const SNAPSHOT_PART_BYTES: usize = 256 * 1024;

/// Bytes of one answer to a client: lists may be long, as with etcd.
pub const CLIENT_ANSWER_BYTES_MAX: usize = 512 * 1024 * 1024;

/// Watches on one stream.
pub const WATCHES_PER_STREAM_MAX: usize = 10_000;
