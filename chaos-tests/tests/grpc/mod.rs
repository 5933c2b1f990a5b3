//! The gRPC API, its clients and the commands that use it. Each test has its own machine and its
//! own cluster.

mod apply;
mod clients;
mod get;
mod parity;
mod pods;
mod server;
mod streams;

use kontiki_chaos_tests::suites::{self, Case};

pub fn cases() -> Vec<Case> {
    suites::from_modules(&[
        ("apply", apply::TESTS),
        ("clients", clients::TESTS),
        ("get", get::TESTS),
        ("parity", parity::TESTS),
        ("pods", pods::TESTS),
        ("streams", streams::TESTS),
    ])
}
