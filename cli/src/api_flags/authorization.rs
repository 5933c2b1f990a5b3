//! Authorization flags.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context, Result, anyhow, bail};
use kontiki_apiserver::{
    authorization::{AuthorizationConfig, AuthorizerConfig, configuration, webhook},
    outbound::kubeconfig::Server,
};

use super::general::parse_duration;

/// Request timeout of an authorization webhook that is configured by flags.
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Arguments {
    /// Path to an AuthorizationConfiguration (apiserver.config.k8s.io/v1), which lists the
    /// authorizers in order
    #[arg(
        long,
        conflicts_with = "authorization_webhook_config_file",
        env = "KONTIKI_AUTHORIZATION_CONFIG"
    )]
    pub authorization_config: Option<PathBuf>,
    /// Kubeconfig of a webhook that authorizes requests which the Node and RBAC authorizers do not
    /// allow
    #[arg(long, env = "KONTIKI_AUTHORIZATION_WEBHOOK_CONFIG_FILE")]
    pub authorization_webhook_config_file: Option<PathBuf>,
    /// API version of the SubjectAccessReviews sent to the authorization webhook
    #[arg(
        long,
        default_value = "v1beta1",
        value_parser = ["v1", "v1beta1"],
        env = "KONTIKI_AUTHORIZATION_WEBHOOK_VERSION"
    )]
    pub authorization_webhook_version: String,
    /// How long to cache the webhook's "authorized" responses
    #[arg(
        long,
        default_value = "5m0s",
        value_parser = parse_duration,
        env = "KONTIKI_AUTHORIZATION_WEBHOOK_CACHE_AUTHORIZED_TTL"
    )]
    pub authorization_webhook_cache_authorized_ttl: Duration,
    /// How long to cache the webhook's "unauthorized" responses
    #[arg(
        long,
        default_value = "30s",
        value_parser = parse_duration,
        env = "KONTIKI_AUTHORIZATION_WEBHOOK_CACHE_UNAUTHORIZED_TTL"
    )]
    pub authorization_webhook_cache_unauthorized_ttl: Duration,
}

impl Arguments {
    /// Builds the authorizer chain from `--authorization-config`, or else from `modes`.
    pub fn authorizers(&self, modes: &[String]) -> Result<AuthorizationConfig> {
        if let Some(path) = &self.authorization_config {
            let file_error = |error: &dyn std::fmt::Display| {
                anyhow!("--authorization-config {}: {error:#}", path.display())
            };
            let text = std::fs::read(path).map_err(|error| file_error(&error))?;
            let chain = configuration::parse(&text).map_err(|error| file_error(&error))?;
            return Ok(AuthorizationConfig { order: chain, file: Some((path.clone(), text)) });
        }
        if self.authorization_webhook_config_file.is_some()
            && !modes.iter().any(|mode| mode == "Webhook")
        {
            bail!("cannot specify --authorization-webhook-config-file without mode Webhook");
        }
        if modes
            .iter()
            .enumerate()
            .any(|(index, mode)| modes.iter().take(index).any(|earlier| earlier == mode))
        {
            bail!("authorization-mode {modes:?} has mode specified more than once");
        }
        let chain = modes.iter().map(|mode| self.authorizer(mode)).collect::<Result<Vec<_>>>()?;
        if chain.is_empty() {
            bail!("at least one authorization-mode must be passed");
        }
        Ok(AuthorizationConfig { order: chain, file: None })
    }

    /// The authorizers of `kontiki server`: Node, RBAC and then the webhook, if any.
    pub fn server_authorizers(&self) -> Result<AuthorizationConfig> {
        let webhook = self.authorization_webhook_config_file.is_some().then_some("Webhook");
        self.authorizers(
            &["Node", "RBAC"].into_iter().chain(webhook).map(str::to_owned).collect::<Vec<_>>(),
        )
    }

    fn authorizer(&self, mode: &str) -> Result<AuthorizerConfig> {
        match mode {
            "Node" => Ok(AuthorizerConfig::Node),
            "RBAC" => Ok(AuthorizerConfig::Rbac),
            "Webhook" => self.webhook().map(AuthorizerConfig::Webhook),
            _ => bail!(
                "--authorization-mode={mode} cannot be honoured: only Node, RBAC and Webhook are \
                 supported"
            ),
        }
    }

    fn webhook(&self) -> Result<webhook::Settings> {
        let path = self.authorization_webhook_config_file.as_ref();
        let path =
            path.context("authorization-mode Webhook's authorization config file not passed")?;
        let server = Server::load(path).map_err(|error| {
            anyhow!("--authorization-webhook-config-file {}: {error:#}", path.display())
        })?;
        Ok(webhook::Settings {
            name: "default".to_owned(),
            server,
            version: self.authorization_webhook_version.clone(),
            authorized_ttl: self.authorization_webhook_cache_authorized_ttl,
            unauthorized_ttl: self.authorization_webhook_cache_unauthorized_ttl,
            timeout: WEBHOOK_TIMEOUT,
            denies_on_failure: false,
            conditions: Vec::new(),
        })
    }
}
