//! The shim: one process per pod, the parent of its containers.
//!
//! It reads its settings from the sandbox directory and serves requests on `shim.sock` there. It
//! runs the containers, writes their logs in CRI format, and writes a status file for each that is
//! on disk once the container has exited. Invariants: it is single-threaded, because libcontainer
//! keeps running Rust code after `clone`; only this process reaps; and it holds the pod's network,
//! IPC and UTS namespaces, so they live exactly as long as it does. It outlives the kubelet, which
//! reconnects through the socket.

mod bind;
mod console;
mod containers;
mod demo;
mod error_log;
mod exec;
mod executor;
mod launch;
mod logs;
mod output;
mod pause;
mod processes;
mod sandbox;
mod seccomp;
mod server;
mod socket_holder;
mod status;
mod users;

use std::{
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::Context;

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Standard error is the sandbox's `shim.log`.
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> anyhow::Result<()> {
    let mut arguments = std::env::args_os();
    if arguments.next().is_some_and(|program| Path::new(&program).ends_with("demo")) {
        return demo::run(
            &arguments.map(|argument| argument.to_string_lossy().into_owned()).collect::<Vec<_>>(),
        );
    }
    let first = arguments.next().context("usage: kontiki-shim SANDBOX_DIRECTORY")?;
    let rest: Vec<String> =
        arguments.map(|argument| argument.to_string_lossy().into_owned()).collect();
    match first.to_str() {
        Some("--bind") => return bind::bind_mount(&rest),
        Some("--propagate") => return bind::propagate(&rest),
        Some("--make-folder") => return bind::create_directory(&rest),
        Some("--hold-sockets") => return Ok(socket_holder::run()?),
        _ => {}
    }
    let directory = PathBuf::from(first);
    std::env::set_current_dir(&directory)
        .with_context(|| format!("cannot enter {}", directory.display()))?;
    error_log::install();
    let pause = sandbox::enter()?;
    let mut server = server::Server::bind(pause)?;
    sandbox::report_ready()?;
    server.serve()
}
