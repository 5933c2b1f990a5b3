//! The gRPC API, its clients and the commands that use it. Each test has its own machine and its own cluster.

#[path = "grpc/apply.rs"]
mod apply;
#[path = "grpc/clients.rs"]
mod clients;
#[path = "grpc/get.rs"]
mod get;
#[path = "grpc/parity.rs"]
mod parity;
#[path = "grpc/pods.rs"]
mod pods;
#[path = "grpc/server.rs"]
mod server;
#[path = "grpc/streams.rs"]
mod streams;

use std::process::ExitCode;

use kontiki_chaos_tests::suites::{self, Test};

fn main() -> ExitCode {
    suites::run(&[
        ("apply", apply::TESTS),
        ("clients", clients::TESTS),
        ("get", get::TESTS),
        ("parity", parity::TESTS),
        ("pods", pods::TESTS),
        ("streams", streams::TESTS),
    ])
}
