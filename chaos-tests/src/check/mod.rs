//! Checkers: pure functions from a workload's history to a list of violations, which is empty on
//! success.
//!
//! Checkers are independent of the workload and faults that produced the history. Each has a test
//! in which it detects an injected bug.

pub mod acknowledged;
pub mod availability;
pub mod converged;
pub mod leadership;
pub mod leaks;
pub mod once;
pub mod watched;
