//! API Priority and Fairness (APF): decides which requests wait when the server is overloaded.
//!
//! In: the user and the request. Out: a [`Permit`] that is held while the request executes, or 429.
//! FlowSchemas classify requests into priority levels and flows. Each level has its own seats and
//! lends idle seats to other levels. Within a level, flows are assigned to queues by shuffle
//! sharding and are dispatched according to the seat-seconds that they have used. Invariant: a
//! heavy flow delays itself, not other flows; no request is queued for more than a quarter of the
//! default request timeout.
//! <https://kubernetes.io/docs/concepts/cluster-administration/flow-control/>

mod config;
pub mod dangling;
mod defaults;
mod dispatcher;
mod dump;
mod level;
mod metrics;
mod sync;
mod work_estimator;

pub use config::{Classification, Configuration};
pub use defaults::{mandatory, objects};
pub use dispatcher::{Dispatcher, Permit};
pub use sync::start;
pub use work_estimator::seats;
