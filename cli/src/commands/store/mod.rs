//! `kontiki store`, or the binary invoked as `etcd`: runs one store member, with etcd's flags.

mod config_file;
mod discovery;
pub(crate) mod flags;
pub(crate) mod gateway;
pub(crate) mod grpc_proxy;
mod logging;
mod options;
mod startup_log;

use std::{collections::BTreeMap, process::ExitCode};

use anyhow::{Context, Result};
use kontiki_host::output;
use kontiki_store::{
    Options, Service, fail_points,
    standalone::{self, Discovery},
};
use tokio_util::sync::CancellationToken;

pub(super) use self::options::tuning::{DEFAULT_QUOTA_BYTES, ElectionTiming};
use crate::flags::{Settings, Table, env_vars};

/// The `GODEBUG` setting that enables HTTP/2 frame logging in Go. It is mostly used to inspect
/// `:authority`, so here it logs only that header.
const HTTP2_DEBUG: &str = "http2debug=2";

/// Raw arguments of `kontiki store`. etcd's flags are parsed with a separate table.
#[derive(clap::Args)]
#[command(disable_help_flag = true)]
pub struct Arguments {
    /// etcd's flags; --help lists them
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    flags: Vec<String>,
}

pub fn run(arguments: &Arguments) -> Result<ExitCode> {
    start(&arguments.flags, false)
}

/// Whether the binary was invoked as `etcd`.
pub fn is_invoked_as_etcd(name: Option<&std::ffi::OsStr>) -> bool {
    name.map(std::path::Path::new)
        .and_then(std::path::Path::file_name)
        .is_some_and(|name| name == "etcd")
}

/// Runs a member with etcd's flags until SIGTERM or SIGINT. With `is_etcd`, it also writes the
/// files that etcd's tools expect.
pub fn start(arguments: &[String], is_etcd: bool) -> Result<ExitCode> {
    match arguments.split_first() {
        Some((command, rest)) if command == "gateway" => return gateway::run(rest),
        Some((command, rest)) if command == "grpc-proxy" => return grpc_proxy::run(rest),
        _ => {}
    }
    if arguments.iter().any(|argument| matches!(argument.as_str(), "-h" | "--help" | "-help")) {
        output::write(flags::help())?;
        return Ok(ExitCode::SUCCESS);
    }
    let settings = match load_settings(arguments, &env_vars()) {
        Ok(settings) => settings,
        Err(errors) => return Ok(report_usage_errors(&errors)),
    };
    if settings.is_enabled("version") {
        let os = std::env::consts::OS;
        let arch = std::env::consts::ARCH.replace("x86_64", "amd64").replace("aarch64", "arm64");
        output::line(format_args!("etcd Version: {}", kontiki_store::ETCD_VERSION))?;
        output::line(format_args!("Git SHA: kontiki-{}", env!("CARGO_PKG_VERSION")))?;
        output::line("Go Version: none, this is Kontiki's store in Rust")?;
        output::line(format_args!("Go OS/Arch: {os}/{arch}"))?;
        return Ok(ExitCode::SUCCESS);
    }
    if let Err(error) = logging::start(&settings) {
        return Ok(report_usage_errors(&[format!("{error:#}")]));
    }
    let discovery = discovery::from_settings(&settings).map_err(|error| vec![format!("{error:#}")]);
    match discovery.and_then(|discovery| Ok((options::from_settings(&settings)?, discovery))) {
        Ok((mut options, discovery)) => {
            options.transcript = is_etcd.then(|| settings.integer("max-wals").max(0) as u64);
            options.tells_authorities = std::env::var("GODEBUG")
                .is_ok_and(|godebug| godebug.split(',').any(|setting| setting == HTTP2_DEBUG));
            startup_log::log(&settings, &options);
            let threshold = settings.integer("bootstrap-defrag-threshold-megabytes");
            super::server_runtime()?.block_on(serve(options, discovery, threshold))
        }
        Err(errors) => {
            for error in &errors {
                tracing::error!(error, "failed to verify flags");
            }
            Ok(ExitCode::FAILURE)
        }
    }
}

/// A configuration file replaces all other flags and environment variables; only `ETCD_CONFIG_FILE`
/// is read in that case.
fn load_settings(
    arguments: &[String],
    environment: &BTreeMap<String, String>,
) -> Result<Settings, Vec<String>> {
    let config_file_var = flags::TABLE.env_var_name("config-file");
    let config_file_env = environment
        .get(&config_file_var)
        .map(|path| (config_file_var, path.clone()))
        .into_iter()
        .collect();
    let settings = Settings::new(&flags::TABLE, arguments, &config_file_env)?;
    if settings.is_enabled("version") {
        // `--version` does not depend on the configuration file.
        return Ok(settings);
    }
    let path = settings.text("config-file");
    if path.is_empty() {
        let settings = Settings::new(&flags::TABLE, arguments, environment)?;
        // The default would direct remote clients to their own localhost. As in etcd, a
        // configuration file is exempt from this check.
        if settings.is_set("listen-client-urls") && !settings.is_set("advertise-client-urls") {
            return Err(vec![
                "--advertise-client-urls is required when --listen-client-urls is set explicitly"
                    .to_owned(),
            ]);
        }
        return Ok(settings);
    }
    let text =
        std::fs::read_to_string(path).map_err(|error| vec![format!("open {path}: {error}")])?;
    Settings::from_file(
        &flags::TABLE,
        config_file::parse(&text).map_err(|error| vec![format!("{error:#}")])?,
    )
}

/// Parses `etcd <command> start [flags]` and runs that proxy until SIGTERM or SIGINT.
fn run_proxy<P>(
    command: &str,
    table: &'static Table,
    arguments: &[String],
    configure: fn(&Settings) -> Result<P>,
    serve: impl AsyncFnOnce(P, fn(), CancellationToken) -> Result<()>,
) -> Result<ExitCode> {
    let (verbs, flags): (Vec<String>, Vec<String>) =
        arguments.iter().cloned().partition(|argument| argument == "start");
    if verbs.is_empty() || flags.iter().any(|argument| matches!(argument.as_str(), "-h" | "--help"))
    {
        output::write(format!("Usage:\n\n  etcd {command} start [flags]\n\n{}", table.help()))?;
        return Ok(ExitCode::SUCCESS);
    }
    let settings = Settings::new(table, &flags, &BTreeMap::new());
    let proxy = match settings
        .and_then(|settings| configure(&settings).map_err(|error| vec![format!("{error:#}")]))
    {
        Ok(proxy) => proxy,
        Err(errors) => return Ok(report_usage_errors(&errors)),
    };
    logging::start_default()?;
    super::runtime()?.block_on(async {
        serve(proxy, kontiki_node::systemd::notify_ready, super::cancel_on_signal()?).await
    })?;
    Ok(ExitCode::SUCCESS)
}

fn report_usage_errors(errors: &[String]) -> ExitCode {
    for error in errors {
        eprintln!("{error}");
    }
    ExitCode::from(2)
}

async fn serve(
    mut options: Options,
    discovery: Option<Discovery>,
    threshold_megabytes: i64,
) -> Result<ExitCode> {
    let cancel = super::cancel_on_signal()?;
    if let Ok(terms) = std::env::var("GOFAIL_FAILPOINTS") {
        fail_points::set_all(&terms).map_err(anyhow::Error::msg).context("GOFAIL_FAILPOINTS")?;
    }
    if let Ok(address) = std::env::var("GOFAIL_HTTP") {
        standalone::serve_fail_points(&address)
            .await
            .with_context(|| format!("GOFAIL_HTTP={address}"))?;
    }
    if let Some(discovery) = discovery {
        let result = tokio::select! {
            result = discovery.join(&mut options) => result,
            () = cancel.cancelled() => return Ok(ExitCode::SUCCESS),
        };
        if let Err(error) = result {
            tracing::error!(error = format!("{error:#}"), "discovery failed to join cluster");
            return Ok(ExitCode::FAILURE);
        }
    }
    let directory = options.data_dir.clone();
    let store = tokio::select! {
        started = Service::start(options) => match started {
            Ok(store) => store,
            Err(error) => {
                // etcd logs this message for any startup failure, and scripts and operators search
                // for it.
                tracing::error!(
                    error = format!("{:#}", anyhow::Error::from(error)),
                    "discovery failed",
                );
                return Ok(ExitCode::FAILURE);
            }
        },
        () = cancel.cancelled() => return Ok(ExitCode::SUCCESS),
    };
    kontiki_node::files::restrict_to_owner(&directory);
    standalone::defragment_at_startup(&store, threshold_megabytes).await;
    let ready = async {
        if store.ready().await.is_ok() {
            tracing::info!("ready to serve client requests");
            kontiki_node::systemd::notify_ready();
        }
        std::future::pending::<()>().await;
    };
    let mut code = ExitCode::SUCCESS;
    tokio::select! {
        () = ready => {}
        () = store.failed() => code = ExitCode::FAILURE,
        () = store.removed() => tracing::warn!(
            "the member has been permanently removed from the cluster"
        ),
        () = cancel.cancelled() => {}
    }
    store.shutdown().await;
    tracing::info!("closed etcd server");
    Ok(code)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::ffi::OsStr;

    use super::*;

    #[test]
    fn listen_client_urls_requires_advertise_client_urls() {
        let is_accepted = |flags: &[&str]| {
            let flags: Vec<String> = flags.iter().map(|flag| (*flag).to_owned()).collect();
            load_settings(&flags, &BTreeMap::new()).is_ok()
        };
        let listen = "--listen-client-urls=http://10.0.0.1:2379";
        let advertise = "--advertise-client-urls=http://10.0.0.1:2379";
        assert!(is_accepted(&[]) && is_accepted(&[listen, advertise]) && !is_accepted(&[listen]));
    }

    #[test]
    fn config_file_replaces_environment_variables() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("etcd.yml");
        std::fs::write(&path, "name: from-file").unwrap();
        let variable = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let invalid = variable("ETCD_MAX_TXN_OPS", "many");
        let config_file_env = variable("ETCD_CONFIG_FILE", path.to_str().unwrap());
        let settings =
            load_settings(&[], &BTreeMap::from([invalid.clone(), config_file_env])).unwrap();
        assert_eq!(settings.text("name"), "from-file");
        assert!(load_settings(&[], &BTreeMap::from([invalid])).is_err());
    }

    #[test]
    fn version_flag_does_not_read_config_file() {
        let config_file_env =
            BTreeMap::from([("ETCD_CONFIG_FILE".to_owned(), "/nowhere/etcd.yml".to_owned())]);
        assert!(
            load_settings(&["--version".to_owned()], &config_file_env)
                .unwrap()
                .is_enabled("version")
        );
        assert!(load_settings(&[], &config_file_env).is_err());
    }

    #[test]
    fn etcd_mode_is_detected_from_program_name() {
        assert!(is_invoked_as_etcd(Some(OsStr::new("/usr/bin/etcd"))));
        assert!(!is_invoked_as_etcd(Some(OsStr::new("/usr/bin/kontiki"))));
        assert!(!is_invoked_as_etcd(None));
    }
}
