//! Flags for the static token file, the token webhook and the audit webhook.

use std::{path::PathBuf, time::Duration};

use anyhow::{Result, anyhow};
use kontiki_apiserver::{
    audit,
    auth::{token_file::TokenFile, token_webhook},
    outbound::kubeconfig::Server,
    settings::Settings,
};

use super::general::parse_duration;

#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Arguments {
    /// CSV file of static tokens, with the columns token, user name, UID and groups
    #[arg(long, env = "KONTIKI_TOKEN_AUTH_FILE")]
    pub token_auth_file: Option<PathBuf>,
    /// Kubeconfig of a webhook that authenticates bearer tokens
    #[arg(long, env = "KONTIKI_AUTHENTICATION_TOKEN_WEBHOOK_CONFIG_FILE")]
    pub authentication_token_webhook_config_file: Option<PathBuf>,
    /// API version of the TokenReviews sent to the token webhook
    #[arg(
        long,
        default_value = "v1beta1",
        value_parser = ["v1", "v1beta1"],
        env = "KONTIKI_AUTHENTICATION_TOKEN_WEBHOOK_VERSION"
    )]
    pub authentication_token_webhook_version: String,
    /// How long to cache the token webhook's responses
    #[arg(
        long,
        default_value = "2m0s",
        value_parser = parse_duration,
        env = "KONTIKI_AUTHENTICATION_TOKEN_WEBHOOK_CACHE_TTL"
    )]
    pub authentication_token_webhook_cache_ttl: Duration,
    /// Kubeconfig of a webhook that receives audit events
    #[arg(long, requires = "audit_policy", env = "KONTIKI_AUDIT_WEBHOOK_CONFIG_FILE")]
    pub audit_webhook_config_file: Option<PathBuf>,
    /// Maximum number of audit events in a batch
    #[arg(long, default_value_t = 400, env = "KONTIKI_AUDIT_WEBHOOK_BATCH_MAX_SIZE")]
    pub audit_webhook_batch_max_size: usize,
    /// Maximum time that an audit event waits for its batch to fill
    #[arg(
        long,
        default_value = "30s",
        value_parser = parse_duration,
        env = "KONTIKI_AUDIT_WEBHOOK_BATCH_MAX_WAIT"
    )]
    pub audit_webhook_batch_max_wait: Duration,
    /// Delay before the first retry of a failed audit webhook request
    #[arg(
        long,
        default_value = "10s",
        value_parser = parse_duration,
        env = "KONTIKI_AUDIT_WEBHOOK_INITIAL_BACKOFF"
    )]
    pub audit_webhook_initial_backoff: Duration,
}

impl Arguments {
    /// Configures the static token file and the token authentication webhook in `settings`.
    pub fn apply_tokens(&self, settings: &mut Settings) -> Result<()> {
        if let Some(path) = &self.token_auth_file {
            let file_error = |reason: &dyn std::fmt::Display| {
                anyhow!("--token-auth-file {}: {reason:#}", path.display())
            };
            let text = std::fs::read(path).map_err(|error| file_error(&error))?;
            settings.token_file = TokenFile::parse(&text).map_err(|error| file_error(&error))?;
        }
        let server = load_kubeconfig(
            "authentication-token-webhook-config-file",
            &self.authentication_token_webhook_config_file,
        )?;
        settings.token_webhook = server.map(|server| token_webhook::Settings {
            server,
            version: self.authentication_token_webhook_version.clone(),
            cache_ttl: self.authentication_token_webhook_cache_ttl,
        });
        Ok(())
    }

    /// Returns the audit webhook's settings, or `None` if no webhook is configured.
    pub fn audit(&self) -> Result<Option<audit::webhook::Settings>> {
        let server = load_kubeconfig("audit-webhook-config-file", &self.audit_webhook_config_file)?;
        Ok(server.map(|server| audit::webhook::Settings {
            server,
            batch_max_size: self.audit_webhook_batch_max_size.max(1),
            batch_max_wait: self.audit_webhook_batch_max_wait,
            initial_backoff: self.audit_webhook_initial_backoff,
        }))
    }
}

fn load_kubeconfig(flag: &str, path: &Option<PathBuf>) -> Result<Option<Server>> {
    let load = |path: &PathBuf| {
        Server::load(path).map_err(|error| anyhow!("--{flag} {}: {error:#}", path.display()))
    };
    path.as_ref().map(load).transpose()
}
