//! Validates the `extraArgs` of a kind configuration with the parsers of `kontiki server`, before a
//! server starts with them.

use std::path::Path;

use anyhow::{Context, Result, anyhow};
use clap::{Args, FromArgMatches};
use kontiki_apiserver::{Settings, audit};
use kontiki_local::{
    kind_config::{KindCluster, is_file_flag},
    spec::{Role, host_path, node_name},
};

use crate::{
    api_flags::{admission, general, oidc},
    commands::server,
};

/// Validates the server flags. Configuration files that refer to paths inside the node are
/// validated later, by the server.
pub fn validate(config: &KindCluster) -> Result<()> {
    let flags = &config.settings.server_flags;
    let mounts = config
        .extras
        .get(&node_name(Role::Server, 1))
        .map(|extras| extras.mounts.as_slice())
        .unwrap_or_default();
    let path_on_host =
        |flag: &str| host_path(mounts, Path::new(flags.get(flag).filter(|_| is_file_flag(flag))?));
    let arguments = flags.iter().map(|(flag, value)| match path_on_host(flag) {
        Some(path) => format!("--{flag}={}", path.display()),
        None => format!("--{flag}={value}"),
    });
    let command =
        server::Arguments::augment_args(clap::Command::new("server").no_binary_name(true));
    let matches = command
        .mut_args(|flag| {
            flag.required(false).required_unless_present(clap::builder::Resettable::Reset).env(None)
        })
        .try_get_matches_from(arguments)
        .map_err(|error| {
            let text = error.to_string();
            let summary: Vec<&str> =
                text.lines().take_while(|line| !line.is_empty()).map(str::trim).collect();
            anyhow!("extraArgs: {}", summary.join(" ").trim_start_matches("error: "))
        })?;
    let join_errors = |errors: Vec<String>| anyhow!("extraArgs: {}", errors.join("; "));
    general::Arguments::from_arg_matches(&matches)?
        .apply(&mut Settings::default())
        .map_err(join_errors)?;
    let plugins = admission::Arguments {
        admission_control_config_file: None,
        ..FromArgMatches::from_arg_matches(&matches)?
    };
    plugins.apply(&mut Settings::default()).map_err(join_errors)?;
    let issuer = format!("https://kubernetes.default.svc.{}", config.settings.dns_domain);
    oidc::Arguments::from_arg_matches(&matches)?
        .authentication_config(&issuer)
        .map_err(join_errors)?;
    if let Some(path) = path_on_host("audit-policy-file") {
        let policy = std::fs::read(&path).with_context(|| format!("read {}", path.display()))?;
        audit::Policy::parse(&policy).with_context(|| path.display().to_string())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn validate_flag(flag: &str, value: &str) -> Result<()> {
        let mut config = KindCluster::default();
        config.settings.server_flags.insert(flag.to_owned(), value.to_owned());
        validate(&config)
    }

    #[test]
    fn invalid_server_flag_values_are_rejected() {
        validate_flag(
            "enable-admission-plugins",
            "NodeRestriction,MutatingAdmissionWebhook,ValidatingAdmissionWebhook",
        )
        .unwrap();
        for (flag, value) in
            [("enable-admission-plugins", "NoSuchPlugin"), ("service-node-port-range", "many")]
        {
            let error = validate_flag(flag, value).unwrap_err().to_string();
            assert!(error.contains(flag) && error.contains(value), "{error}");
        }
    }

    #[test]
    fn every_flag_generated_from_kind_config_is_a_server_flag() {
        let command = server::Arguments::augment_args(clap::Command::new("server"));
        for flag in kontiki_local::kind_config::server_flags() {
            assert!(
                command.get_arguments().any(|argument| argument.get_long() == Some(flag)),
                "{flag}"
            );
        }
    }
}
