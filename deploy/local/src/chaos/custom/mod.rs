//! `kontiki chaos run -f`: runs a user-defined scenario of faults, probes and limits.
//!
//! `scenario` parses the file. `runner` injects one fault at a time, while `probe` sends requests
//! from a `client` on another node and `cluster` reads the API. `results` checks the limits, and
//! `report` and `plot` render the outcome, all without I/O.

mod client;
mod cluster;
mod plot;
mod probe;
mod report;
mod results;
mod runner;
mod scenario;

pub use self::{
    runner::{Options, run},
    scenario::Scenario,
};
