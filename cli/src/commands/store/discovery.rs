//! `--discovery-token` and `--discovery-endpoints`: bootstraps a cluster through another cluster,
//! the discovery service.

use std::path::PathBuf;

use anyhow::{Result, bail};
use kontiki_store::ClientFiles;
use kontiki_store::standalone::Discovery;

use crate::flags::Settings;

/// Returns `None` if the flags do not configure discovery.
pub fn from_settings(settings: &Settings) -> Result<Option<Discovery>> {
    let token = settings.text("discovery-token").to_owned();
    let endpoints = settings.list("discovery-endpoints");
    if token.is_empty() && endpoints.is_empty() {
        return Ok(None);
    }
    if token.is_empty() || endpoints.is_empty() {
        bail!("both --discovery-token and --discovery-endpoints must be set");
    }
    if settings.is_set("initial-cluster") {
        bail!(
            "multiple discovery or bootstrap flags are set. Choose one of \
                    \"initial-cluster\" or \"discovery\""
        );
    }
    let path =
        |flag: &str| Some(settings.text(flag)).filter(|text| !text.is_empty()).map(PathBuf::from);
    let files = ClientFiles {
        ca: path("discovery-cacert"),
        identity: path("discovery-cert").zip(path("discovery-key")),
        trusts_anyone: settings.is_enabled("discovery-insecure-skip-tls-verify"),
    };
    let is_secure = files.ca.is_some()
        || files.identity.is_some()
        || !settings.is_enabled("discovery-insecure-transport");
    let scheme = if is_secure { "https" } else { "http" };
    let url = |endpoint: String| {
        if endpoint.contains("://") { endpoint } else { format!("{scheme}://{endpoint}") }
    };
    Ok(Some(Discovery { token, urls: endpoints.into_iter().map(url).collect(), files }))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn discovery_requires_token_and_endpoints() {
        let parse_flags = |arguments: &[&str]| {
            let arguments: Vec<String> =
                arguments.iter().map(|argument| (*argument).to_owned()).collect();
            from_settings(
                &Settings::new(&super::super::flags::TABLE, &arguments, &Default::default())
                    .unwrap(),
            )
        };
        assert!(parse_flags(&[]).unwrap().is_none());
        assert!(parse_flags(&["--discovery-token=t"]).is_err());
        let both = ["--discovery-token=t", "--discovery-endpoints=a:1,http://b:1"];
        assert_eq!(parse_flags(&both).unwrap().unwrap().urls, ["http://a:1", "http://b:1"]);
        let secure = parse_flags(&[both[0], both[1], "--discovery-cacert=c"]).unwrap().unwrap();
        assert_eq!(secure.urls, ["https://a:1", "http://b:1"]);
        assert!(
            parse_flags(&[both[0], both[1], "--initial-cluster=a=http://a:1"])
                .unwrap_err()
                .to_string()
                .starts_with("multiple discovery")
        );
    }
}
