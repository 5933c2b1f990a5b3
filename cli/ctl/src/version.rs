//! `kontiki version`: prints this program's release and the server's Kubernetes version.

use std::process::ExitCode;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::{object::text, output, printers::yaml, session::Session};

const VERSION: &str = concat!("v", env!("CARGO_PKG_VERSION"));

#[derive(clap::Args)]
pub struct Arguments {
    /// Print only the client's version, which needs no cluster
    #[arg(long)]
    client: bool,
    /// Output format
    #[arg(short, long, value_name = "FORMAT", value_parser = ["yaml", "json"])]
    output: Option<String>,
}

/// Prints the client's version even if there is no kubeconfig or the server cannot be reached.
pub async fn run(arguments: &Arguments, session: Result<Session>) -> Result<ExitCode> {
    let major = env!("CARGO_PKG_VERSION_MAJOR");
    let minor = env!("CARGO_PKG_VERSION_MINOR");
    let mut versions =
        json!({"clientVersion": {"major": major, "minor": minor, "gitVersion": VERSION}});
    let server = if arguments.client { Ok(None) } else { server_version(session).await.map(Some) };
    if let Ok(Some(server)) = &server {
        versions["serverVersion"] = server.clone();
    }
    match arguments.output.as_deref() {
        Some("json") => output::line(format_args!("{versions:#}"))?,
        Some(_) => output::line(yaml::to_string(&versions))?,
        None => {
            output::line(format_args!("Client Version: {VERSION}"))?;
            if let Ok(Some(server)) = &server {
                output::line(format_args!("Server Version: {}", text(&server["gitVersion"])))?;
            }
        }
    }
    server.map(|_| ExitCode::SUCCESS)
}

async fn server_version(session: Result<Session>) -> Result<Value> {
    serde_json::from_str(&session?.discovery().await?.version)
        .context("decode the server's version")
}
