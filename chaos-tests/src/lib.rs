//! Black-box test harness for clusters of real processes.
//!
//! It drives the built binary through its command line and protocols only, so a test sees what a user sees. `workload` generates
//! load and records a `history`, `check` validates histories, and `scenario` combines them with faults. `store` tests the store
//! alone, with the checkers of its simulation.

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
