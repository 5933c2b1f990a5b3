//! Black-box test harness for clusters of real processes.
//!
//! It drives the built binary only through its command line and protocols, as a user would.
//! `workload` generates load and records a `history`, `check` validates histories, and `scenario`
//! combines them with faults. `store` tests the store on its own, reusing the checkers from the
//! store's simulation tests.

pub mod api;
pub mod check;
pub mod cluster;
pub mod device_driver;
pub mod disk;
pub mod etcd;
pub mod footprint;
pub mod history;
pub mod host;
pub mod kubectl;
pub mod machine;
pub mod node;
pub mod plugin;
pub mod process;
pub mod registry;
pub mod s3;
pub mod scenario;
pub mod storage_driver;
pub mod store;
pub mod suites;
pub mod tiny_image;
pub mod workload;
