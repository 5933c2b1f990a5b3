//! Authorization flags.

use std::{path::PathBuf, time::Duration};

use kontiki_apiserver::{
    authorization::{AuthorizationConfig, AuthorizerConfig, configuration, webhook},
    outbound::kubeconfig::Server,
};

use super::general::duration;

/// Request timeout of an authorization webhook that is configured by flags.
const TIMEOUT: Duration = Duration::from_secs(30);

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
        value_parser = duration,
        env = "KONTIKI_AUTHORIZATION_WEBHOOK_CACHE_AUTHORIZED_TTL"
    )]
    pub authorization_webhook_cache_authorized_ttl: Duration,
    /// How long to cache the webhook's "unauthorized" responses
    #[arg(
        long,
        default_value = "30s",
        value_parser = duration,
        env = "KONTIKI_AUTHORIZATION_WEBHOOK_CACHE_UNAUTHORIZED_TTL"
    )]
    pub authorization_webhook_cache_unauthorized_ttl: Duration,
}

impl Arguments {
    /// Builds the authorizer chain from `--authorization-config`, or else from `modes`.
    pub fn authorizers(&self, modes: &[String]) -> Result<AuthorizationConfig, String> {
        if let Some(path) = &self.authorization_config {
            let wrong =
                |error: String| format!("--authorization-config {}: {error}", path.display());
            let text = std::fs::read(path).map_err(|error| wrong(error.to_string()))?;
            let order = configuration::parse(&text).map_err(|error| wrong(error.to_string()))?;
            return Ok(AuthorizationConfig { order, file: Some((path.clone(), text)) });
        }
        if self.authorization_webhook_config_file.is_some()
            && !modes.iter().any(|mode| mode == "Webhook")
        {
            return Err("cannot specify --authorization-webhook-config-file without mode Webhook"
                .to_owned());
        }
        if modes
            .iter()
            .enumerate()
            .any(|(index, mode)| modes.iter().take(index).any(|before| before == mode))
        {
            return Err(format!("authorization-mode {modes:?} has mode specified more than once"));
        }
        let order =
            modes.iter().map(|mode| self.authorizer(mode)).collect::<Result<Vec<_>, _>>()?;
        if order.is_empty() {
            return Err("at least one authorization-mode must be passed".to_owned());
        }
        Ok(AuthorizationConfig { order, file: None })
    }

    /// The authorizers of `kontiki server`: Node, RBAC and then the webhook, if any.
    pub fn server_authorizers(&self) -> Result<AuthorizationConfig, String> {
        let webhook = self.authorization_webhook_config_file.is_some().then_some("Webhook");
        self.authorizers(
            &["Node", "RBAC"].into_iter().chain(webhook).map(str::to_owned).collect::<Vec<_>>(),
        )
    }

    fn authorizer(&self, mode: &str) -> Result<AuthorizerConfig, String> {
        match mode {
            "Node" => Ok(AuthorizerConfig::Nodes),
            "RBAC" => Ok(AuthorizerConfig::Roles),
            "Webhook" => self.webhook().map(AuthorizerConfig::Webhook),
            _ => Err(format!(
                "--authorization-mode={mode} cannot be honoured: only Node, RBAC and Webhook are \
                 supported"
            )),
        }
    }

    fn webhook(&self) -> Result<webhook::Settings, String> {
        let path = self.authorization_webhook_config_file.as_ref();
        let path =
            path.ok_or("authorization-mode Webhook's authorization config file not passed")?;
        let server = Server::load(path).map_err(|error| {
            format!("--authorization-webhook-config-file {}: {error}", path.display())
        })?;
        Ok(webhook::Settings {
            name: "default".to_owned(),
            server,
            version: self.authorization_webhook_version.clone(),
            authorized_ttl: self.authorization_webhook_cache_authorized_ttl,
            unauthorized_ttl: self.authorization_webhook_cache_unauthorized_ttl,
            timeout: TIMEOUT,
            is_strict: false,
            conditions: Vec::new(),
        })
    }
}
