//! `kontiki apiserver`: a standalone API server with kube-apiserver's flags, backed by etcd or by
//! Kontiki's store.

pub(crate) mod flags;
mod options;

use std::{process::ExitCode, time::Duration};

use anyhow::Result;
use kontiki_host::output;
use tokio_util::sync::CancellationToken;

use self::options::ValidatedOptions;
use crate::flags::{Settings, env_vars};

/// Raw arguments of `kontiki apiserver`. kube-apiserver's flags are parsed with a separate table.
#[derive(clap::Args)]
#[command(disable_help_flag = true)]
pub struct Arguments {
    /// kube-apiserver's flags; --help lists them
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub flags: Vec<String>,
}

/// Whether the binary was invoked as `kube-apiserver`.
pub fn is_invoked_as_kube_apiserver(name: Option<&std::ffi::OsStr>) -> bool {
    name.is_some_and(|name| std::path::Path::new(name).ends_with("kube-apiserver"))
}

/// Runs the API server until SIGINT or SIGTERM.
pub fn run(arguments: &Arguments) -> Result<ExitCode> {
    let flags: Vec<String> = arguments
        .flags
        .iter()
        .map(|flag| if flag == "-h" { "--help".into() } else { flag.clone() })
        .collect();
    let settings = Settings::new(&flags::TABLE, &flags, &env_vars());
    match &settings {
        Ok(settings) if settings.is_enabled("help") => {
            return output::write(flags::help()).map(|()| ExitCode::SUCCESS);
        }
        Ok(settings) if settings.is_enabled("version") => {
            return output::line(format_args!("Kubernetes {}", kontiki_api::version::GIT_VERSION))
                .map(|()| ExitCode::SUCCESS);
        }
        _ => {}
    }
    match settings.and_then(|settings| options::from_settings(&settings)) {
        Ok(options) => {
            super::start_logging();
            super::server_runtime()?.block_on(serve(options)).map(|()| ExitCode::SUCCESS)
        }
        Err(errors) => {
            errors.iter().for_each(|error| eprintln!("kontiki: {error}"));
            Ok(ExitCode::FAILURE)
        }
    }
}

/// Returns a token that is cancelled `delay` after `signal`. `shutting_down` is cancelled without
/// delay, so that load balancers' readiness checks fail before the shutdown.
fn delayed_shutdown(
    signal: CancellationToken,
    shutting_down: CancellationToken,
    delay: Duration,
) -> CancellationToken {
    let cancel = CancellationToken::new();
    let token = cancel.clone();
    tokio::spawn(async move {
        signal.cancelled().await;
        shutting_down.cancel();
        tokio::time::sleep(delay).await;
        token.cancel();
    });
    cancel
}

async fn serve(options: ValidatedOptions) -> Result<()> {
    let cancel = delayed_shutdown(
        super::cancel_on_signal()?,
        options.server.settings.draining.clone(),
        options.shutdown_delay,
    );
    if options.server.kubelet_client.is_some() && options.server.kubelet_ca.is_none() {
        tracing::warn!(
            "without --kubelet-certificate-authority the certificates of kubelets are not verified"
        );
    }
    let is_set =
        |flag: &str| options.server.settings.flags.get(flag).is_some_and(|value| !value.is_empty());
    if is_set("audit-log-path") && !is_set("audit-policy-file") {
        tracing::warn!("without --audit-policy-file no events are written to --audit-log-path");
    }
    kontiki_node::api_server::run(
        options.server,
        &options.etcd_servers,
        &options.store_files,
        cancel,
    )
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn server_becomes_unready_before_the_shutdown_delay_ends() {
        let signal = CancellationToken::new();
        let shutting_down = CancellationToken::new();
        let cancel =
            delayed_shutdown(signal.clone(), shutting_down.clone(), Duration::from_hours(1));
        signal.cancel();
        shutting_down.cancelled().await;
        assert!(!cancel.is_cancelled());
    }

    #[tokio::test]
    async fn zero_shutdown_delay_stops_the_server_immediately() {
        let signal = CancellationToken::new();
        let cancel = delayed_shutdown(signal.clone(), CancellationToken::new(), Duration::ZERO);
        signal.cancel();
        cancel.cancelled().await;
    }
}
