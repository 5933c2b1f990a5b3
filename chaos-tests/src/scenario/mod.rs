//! Chaos scenarios: a workload and a set of faults, from which a seed derives a reproducible
//! schedule.
//!
//! A run on a live cluster yields a timeline and a list of violations. `faults` defines the faults,
//! `list` the scenarios and `schedule` their timing; `inject` applies them, and `run` combines
//! load, faults and checkers.

pub mod faults;
pub mod inject;
pub mod list;
pub mod run;
pub mod schedule;
