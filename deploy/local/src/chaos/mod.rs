//! Fault-injection scenarios for a local cluster under continuous load. They show users how the
//! cluster, and their own workloads on it, tolerate machine failures.
//!
//! A run takes a [`scenario`] and a seed, prints a timeline, and checks that no acknowledged write
//! is lost. [`scenario`] schedules the faults, [`load`] sends writes and probes, [`timeline`]
//! describes the observed changes, and [`run`] drives them. [`scenario`] and [`timeline`] do no
//! I/O. The faults are implemented in [`super::faults`].
//!
//! [`custom`] runs a user's scenario file instead, and checks the availability of the user's
//! workload.

pub mod custom;
pub mod load;
pub mod run;
pub mod scenario;
pub mod timeline;
