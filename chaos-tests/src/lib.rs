//! Clusters of real processes, driven from outside as an operator would.
//!
//! In: the built binary. Out: whether it does what its users are told. Nothing that is in it
//! is used here but protocols: what a test sees is what a user sees. `workload` makes load and keeps records (`history`),
//! `check` judges records and knows no workload, `scenario` puts them together with faults. `store` tries the
//! store by itself, before the judge of its simulation.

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
pub mod node;
pub mod plugin;
pub mod process;
pub mod registry;
pub mod scenario;
pub mod storage_driver;
pub mod store;
pub mod tiny_image;
pub mod workload;
