//! `kontiki apiserver`: a standalone API server with kube-apiserver's flags, backed by etcd or by Kontiki's store.

mod audit_flags;
mod auth_flags;
mod flags;
mod options;

use std::{process::ExitCode, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use kontiki_store::Remote;
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use self::options::Choice;
use crate::flags::{Settings, variables};

/// Everything behind the subcommand: kube-apiserver's flags are read by a table of their own.
#[derive(clap::Args)]
#[command(disable_help_flag = true)]
pub struct Arguments {
    /// kube-apiserver's flags; --help lists them
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    flags: Vec<String>,
}

/// Serves until it is told to end.
pub fn run(arguments: &Arguments) -> Result<ExitCode> {
    let flags: Vec<String> =
        arguments.flags.iter().map(|flag| if flag == "-h" { "--help".into() } else { flag.clone() }).collect();
    let choice = Settings::new(&flags::TABLE, &flags, &variables()).and_then(|settings| {
        if settings.is_on("help") {
            print!("{}", flags::help());
            return Ok(None);
        }
        if settings.is_on("version") {
            println!("Kubernetes {}", kontiki_api::version::GIT_VERSION);
            return Ok(None);
        }
        options::read(&settings).map(Some)
    });
    match choice {
        Ok(None) => Ok(ExitCode::SUCCESS),
        Ok(Some(choice)) => {
            super::start_logging();
            super::server_runtime()?.block_on(serve(choice)).map(|()| ExitCode::SUCCESS)
        }
        Err(mistakes) => {
            mistakes.iter().for_each(|mistake| eprintln!("kontiki: {mistake}"));
            Ok(ExitCode::FAILURE)
        }
    }
}

/// Cancelled so long after a signal. Balancers hear in the meantime that this server is not ready.
fn after(signal: CancellationToken, leaving: CancellationToken, delay: Duration) -> CancellationToken {
    let cancel = CancellationToken::new();
    let ended = cancel.clone();
    tokio::spawn(async move {
        signal.cancelled().await;
        leaving.cancel();
        tokio::time::sleep(delay).await;
        ended.cancel();
    });
    cancel
}

async fn serve(choice: Choice) -> Result<()> {
    let cancel = after(super::until_signal()?, choice.plan.settings.leaving.clone(), choice.shutdown_delay);
    if choice.plan.kubelet_client.is_some() && choice.plan.kubelet_authority.is_none() {
        tracing::warn!("without --kubelet-certificate-authority the certificates of kubelets are not verified");
    }
    let is_given = |flag: &str| choice.plan.settings.flags.get(flag).is_some_and(|value| !value.is_empty());
    if is_given("audit-log-path") && !is_given("audit-policy-file") {
        tracing::warn!("without --audit-policy-file no events are written to --audit-log-path");
    }
    let server = choice.plan.prepare()?;
    let store = Remote::new(&choice.members, &choice.store_files).context("--etcd-servers")?;
    let server = server.start(Arc::new(store), Registry::default(), &cancel).await?;
    server.serve(&cancel).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_server_is_not_ready_before_it_ends() {
        let (signal, leaving) = (CancellationToken::new(), CancellationToken::new());
        let end = after(signal.clone(), leaving.clone(), Duration::from_hours(1));
        signal.cancel();
        leaving.cancelled().await;
        assert!(!end.is_cancelled());
    }

    #[tokio::test]
    async fn without_a_delay_it_ends_at_once() {
        let signal = CancellationToken::new();
        let end = after(signal.clone(), CancellationToken::new(), Duration::ZERO);
        signal.cancel();
        end.cancelled().await;
    }
}
