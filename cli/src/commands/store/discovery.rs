//! `--discovery-token` and `--discovery-endpoints`: bootstraps a cluster through another cluster, the discovery service.

use std::path::PathBuf;

use anyhow::{Context, Result};
use kontiki_store::service::identity;
use kontiki_store::{ClientFiles, Options, Remote};

use crate::flags::Settings;

/// The discovery service and the new cluster's token.
#[derive(Debug)]
pub struct Discovery {
    token: String,
    urls: Vec<String>,
    files: ClientFiles,
}

/// Returns `None` if the flags do not configure discovery.
pub fn from_settings(settings: &Settings) -> Result<Option<Discovery>, String> {
    let (token, endpoints) = (settings.text("discovery-token").to_owned(), settings.list("discovery-endpoints"));
    if token.is_empty() && endpoints.is_empty() {
        return Ok(None);
    }
    if token.is_empty() || endpoints.is_empty() {
        return Err("both --discovery-token and --discovery-endpoints must be set".to_owned());
    }
    if settings.is_given("initial-cluster") {
        return Err(
            "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\" or \"discovery\"".to_owned()
        );
    }
    let path = |flag: &str| Some(settings.text(flag)).filter(|text| !text.is_empty()).map(PathBuf::from);
    let files = ClientFiles {
        ca: path("discovery-cacert"),
        identity: path("discovery-cert").zip(path("discovery-key")),
        trusts_anyone: settings.is_on("discovery-insecure-skip-tls-verify"),
    };
    let is_secure = files.ca.is_some() || files.identity.is_some() || !settings.is_on("discovery-insecure-transport");
    let scheme = if is_secure { "https" } else { "http" };
    let url = |endpoint: String| if endpoint.contains("://") { endpoint } else { format!("{scheme}://{endpoint}") };
    Ok(Some(Discovery { token, urls: endpoints.into_iter().map(url).collect(), files }))
}

impl Discovery {
    /// Waits for all members to register and sets `options.initial_cluster`. Does nothing if this member is already initialized.
    pub async fn join(&self, options: &mut Options) -> Result<()> {
        if identity::read(&options.data_dir)?.is_some() {
            tracing::warn!("discovery token ignored since a cluster has already been initialized");
            return Ok(());
        }
        let own = identity::of_new(options)?.member_id;
        let members: Vec<String> = options.initial_cluster.iter().map(|(name, url)| format!("{name}={url}")).collect();
        let remote = Remote::new(&self.urls, &self.files).context("--discovery-endpoints")?;
        let cluster = remote.discover(&self.token, own, &members.join(",")).await?;
        tracing::info!(cluster, "discovery joined cluster successfully");
        let member = |member: &str| member.split_once('=').map(|(name, url)| (name.to_owned(), url.to_owned()));
        options.initial_cluster = cluster.split(',').filter_map(member).collect();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn discovery_requires_token_and_endpoints() {
        let given = |arguments: &[&str]| {
            let arguments: Vec<String> = arguments.iter().map(|argument| (*argument).to_owned()).collect();
            from_settings(&Settings::new(&super::super::flags::TABLE, &arguments, &Default::default()).unwrap())
        };
        assert!(given(&[]).unwrap().is_none());
        assert!(given(&["--discovery-token=t"]).is_err());
        let both = ["--discovery-token=t", "--discovery-endpoints=a:1,http://b:1"];
        assert_eq!(given(&both).unwrap().unwrap().urls, ["http://a:1", "http://b:1"]);
        let secure = given(&[both[0], both[1], "--discovery-cacert=c"]).unwrap().unwrap();
        assert_eq!(secure.urls, ["https://a:1", "http://b:1"]);
        assert!(given(&[both[0], both[1], "--initial-cluster=a=http://a:1"]).unwrap_err().starts_with("multiple discovery"));
    }
}
