//! The watch cache: every object in memory, as the bytes that clients receive, kept current from
//! the store.
//!
//! In: one watch on all keys of the store. Out: consistent snapshots of each resource and, for
//! watchers, a window of its recent events. Each watcher has a queue of positions in the window,
//! filled through an index of watchers. The cost of a write thus depends only on its own watchers,
//! and a slow watcher costs a few bytes per event. A watcher that falls out of the window reads the
//! store's history.
//!
//! Pods and Events are held in sections that replicas and versions share (`Encoded::split`).
//!
//! Invariant: an event is in the window if and only if the snapshot contains its effect, and
//! [`Caches::revision`] is published after both.

mod conversions;
mod decoded;
mod feed;
mod fields;
mod labels;
mod node_changes;
mod notifications;
mod object;
mod pagination;
mod policy_pod;
mod resource;
mod routing_node;
mod snapshot;
mod watch_scope;

pub use conversions::ConversionCache;
pub use feed::{Caches, start};
pub use node_changes::ChangedKey;
pub use notifications::ChangeReceiver;
pub use object::{CachedObject, DecodeError, decode_object};
pub use pagination::RemainingRange;
pub use policy_pod::PolicyPod;
pub use resource::{
    CacheVersion, Change, Event, ResourceCache, Subscription, WindowCursor, WindowError,
};
pub use snapshot::Snapshot;
pub use watch_scope::WatchScope;
