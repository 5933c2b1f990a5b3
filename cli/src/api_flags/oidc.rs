//! OpenID Connect authentication flags.

use std::path::PathBuf;

use kontiki_apiserver::auth::openid::{AuthenticationConfig, ConfigurationFile, Issuer, Settings};

use crate::path_flags::PublicPath;

#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Arguments {
    /// Path to an AuthenticationConfiguration (apiserver.config.k8s.io/v1): JWT issuers and
    /// anonymous access
    #[arg(long, env = "KONTIKI_AUTHENTICATION_CONFIG")]
    pub authentication_config: Option<PathBuf>,
    /// HTTPS URL of the OpenID Connect issuer
    #[arg(long, default_value = "", env = "KONTIKI_OIDC_ISSUER_URL")]
    pub oidc_issuer_url: String,
    /// Client ID that tokens must have as their audience
    #[arg(long, default_value = "", env = "KONTIKI_OIDC_CLIENT_ID")]
    pub oidc_client_id: String,
    /// CA certificate that verifies the issuer [default: the system's CAs]
    #[arg(long, env = "KONTIKI_OIDC_CA_FILE")]
    pub oidc_ca_file: Option<PublicPath>,
    /// Claim that holds the user name
    #[arg(long, default_value = "sub", env = "KONTIKI_OIDC_USERNAME_CLAIM")]
    pub oidc_username_claim: String,
    /// Prefix for user names; the issuer URL if empty, and none if `-`
    #[arg(
        long,
        default_value = "",
        allow_hyphen_values = true,
        env = "KONTIKI_OIDC_USERNAME_PREFIX"
    )]
    pub oidc_username_prefix: String,
    /// Claim that holds the user's groups
    #[arg(long, default_value = "", env = "KONTIKI_OIDC_GROUPS_CLAIM")]
    pub oidc_groups_claim: String,
    /// Prefix for group names
    #[arg(long, default_value = "", env = "KONTIKI_OIDC_GROUPS_PREFIX")]
    pub oidc_groups_prefix: String,
    /// Claims that a token must have: KEY=VALUE, comma-separated
    #[arg(long, value_delimiter = ',', env = "KONTIKI_OIDC_REQUIRED_CLAIM")]
    pub oidc_required_claim: Vec<String>,
    /// Accepted signature algorithms, comma-separated
    #[arg(long, value_delimiter = ',', default_value = "RS256", env = "KONTIKI_OIDC_SIGNING_ALGS")]
    pub oidc_signing_algs: Vec<String>,
}

impl Arguments {
    /// Returns the JWT issuers and any anonymous access settings, or every validation error.
    /// `service_account_issuer` is the issuer of ServiceAccount tokens.
    pub fn authentication_config(
        self,
        service_account_issuer: &str,
    ) -> Result<AuthenticationConfig, Vec<String>> {
        let file = self.authentication_config.clone();
        let issuer = self.issuer()?;
        let Some(path) = file else {
            return Ok(AuthenticationConfig {
                issuers: issuer.into_iter().collect(),
                anonymous: None,
                file: None,
            });
        };
        if issuer.is_some() {
            return Err(vec![
                "--authentication-config and --oidc-* flags are mutually exclusive".to_owned(),
            ]);
        }
        let file_error =
            |reason: String| vec![format!("--authentication-config {}: {reason}", path.display())];
        let text = std::fs::read(&path).map_err(|error| file_error(error.to_string()))?;
        let config = AuthenticationConfig::parse(&text, service_account_issuer)
            .map_err(|error| file_error(error.to_string()))?;
        let file = ConfigurationFile {
            path,
            text,
            service_account_issuer: service_account_issuer.to_owned(),
            anonymous: config.anonymous.clone(),
        };
        Ok(AuthenticationConfig { file: Some(file), ..config })
    }

    fn issuer(self) -> Result<Option<Issuer>, Vec<String>> {
        let ca_bundle = match self.oidc_ca_file.as_ref().map(|path| &path.0) {
            Some(path) => std::fs::read(path)
                .map_err(|error| vec![format!("--oidc-ca-file {}: {error}", path.display())])?,
            None => Vec::new(),
        };
        Issuer::from_flags(Settings {
            issuer_url: self.oidc_issuer_url,
            client_id: self.oidc_client_id,
            ca_bundle,
            username_claim: self.oidc_username_claim,
            username_prefix: self.oidc_username_prefix,
            groups_claim: self.oidc_groups_claim,
            groups_prefix: self.oidc_groups_prefix,
            required_claims: self.oidc_required_claim,
            signing_algorithms: self.oidc_signing_algs,
        })
    }
}
