//! Starts, confirms and polls a rotation of the CAs. The servers do the work, so the caller may
//! stop at any time.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use http::Method;
use jiff::Timestamp;
use kontiki_api::{
    object::meta,
    resources::{NODES, PODS, SECRETS},
};
use kontiki_client::{Client, ListParams};
use kontiki_node::sleep_with_jitter;
use serde_json::Value;
use tokio::time::Instant;

use super::{
    ADMIN_KUBECONFIG, Cluster, NodeRecord, POLL_INTERVAL,
    kubeconfigs::users_of_old_cas,
    secrets::{POLL_TIMEOUT, RESUME_HINT},
};
use crate::{
    ca_rotation::{CaRotation, IN_PROGRESS, Stage},
    protocol, records,
};

async fn request(client: &Client, method: Method, query: &str) -> Result<CaRotation> {
    match client
        .request(method, format!("{}{query}", protocol::CA_ROTATION), "", Bytes::new())
        .await
    {
        Err(error) if error.is_not_found() => {
            bail!("the server cannot rotate the CAs; upgrade every machine first")
        }
        response => Ok(serde_json::from_slice(&response?)?),
    }
}

impl Cluster {
    /// The CA certificate that a new token pins. Fails during a rotation, which would void the
    /// token.
    pub(super) async fn ca_to_pin(&self) -> Result<String> {
        let info = self.info().await?;
        ensure!(
            info.ca_step.is_none()
                || request(&self.client, Method::GET, "").await?.stage == Stage::Done,
            IN_PROGRESS
        );
        Ok(info.ca)
    }

    /// A client of all known servers, with the kubeconfig as it is on disk: a server rewrites its
    /// own at each stage.
    fn reconnect(&self) -> Result<Client> {
        let current = Self::open(Some(&self.path)).ok().filter(|current| current.url == self.url);
        current
            .as_ref()
            .unwrap_or(self)
            .client_for([vec![self.url.clone()], self.known_servers.clone()].concat())
    }

    /// Starts a rotation unless one is in progress.
    pub async fn start_ca_rotation(&self) -> Result<CaRotation> {
        self.info().await?;
        request(&self.client, Method::POST, "").await
    }

    /// Allows the rotation to drop the old CAs. Fails if that would lock out this kubeconfig.
    pub async fn confirm_ca_rotation(&self) -> Result<CaRotation> {
        self.info().await?;
        let rotation = request(&self.client, Method::GET, "").await?;
        // A server lists the new CA first from the moment that it signs with it.
        ensure!(
            rotation.stage != Stage::Confirming
                || self.credentials.config.authority_pem.starts_with(&rotation.ca),
            "this kubeconfig would stop working; run the command on a server, or with a new copy \
             of its {ADMIN_KUBECONFIG}"
        );
        request(&self.client, Method::POST, &format!("?confirm={}", rotation.id)).await
    }

    /// Waits until the rotation needs a confirmation or has ended. `timeout` and `on_poll` are as
    /// for [`Self::rotate_key`].
    pub async fn wait_for_ca_rotation(
        &self,
        mut rotation: CaRotation,
        timeout: Duration,
        mut on_poll: impl FnMut(&CaRotation, Duration) -> Result<()>,
    ) -> Result<CaRotation> {
        let mut changed_at = Instant::now();
        loop {
            on_poll(&rotation, changed_at.elapsed())?;
            if matches!(rotation.stage, Stage::Confirming | Stage::Done) {
                return Ok(rotation);
            }
            sleep_with_jitter(POLL_INTERVAL * 2).await;
            let client = self.reconnect()?;
            match tokio::time::timeout(POLL_TIMEOUT, request(&client, Method::GET, ""))
                .await
                .context("timed out")
                .flatten()
            {
                Ok(latest) if latest != rotation => {
                    rotation = latest;
                    changed_at = Instant::now();
                }
                _ if changed_at.elapsed() < timeout => {}
                Ok(_) if rotation.waiting_for.is_empty() => {
                    bail!("no progress in {timeout:?}; see `kontiki status`. {RESUME_HINT}")
                }
                Ok(_) => bail!(
                    "the rotation waits for {}: start or remove a machine that is down; see \
                     `kontiki status`. {RESUME_HINT}",
                    rotation.waiting_for.join(", ")
                ),
                Err(error) => {
                    bail!("cannot follow the rotation at {}: {error:#}. {RESUME_HINT}", self.url)
                }
            }
        }
    }

    /// The kind and name of everything that may hold a credential from before `switched_at`.
    pub async fn credentials_issued_before(
        &self,
        switched_at: Timestamp,
    ) -> Result<Vec<[String; 2]>> {
        let client = self.reconnect()?;
        let tokens = ListParams {
            field_selector: "type=kubernetes.io/service-account-token".to_owned(),
            ..ListParams::default()
        };
        let mut pods = client.list::<Value>(PODS, "", &ListParams::default()).await?.items;
        pods.retain(uses_token);
        let is_older = |object: &&Value| {
            meta::text(object, "creationTimestamp")
                .parse::<Timestamp>()
                .ok()
                .is_none_or(|created| created <= switched_at)
        };
        let mut credentials = Vec::new();
        for (kind, objects) in [
            ("pod", pods),
            ("token Secret", client.list::<Value>(SECRETS, "", &tokens).await?.items),
        ] {
            for object in objects.iter().filter(is_older) {
                credentials.push([
                    kind.to_owned(),
                    format!("{}/{}", meta::namespace(object), meta::name(object)),
                ]);
            }
        }
        let info = serde_json::from_slice(
            &client.request(Method::GET, protocol::INFO.to_owned(), "", Bytes::new()).await?,
        )?;
        credentials.extend(
            users_of_old_cas(&client, &info)
                .await?
                .into_iter()
                .map(|user| ["kubeconfig".to_owned(), user]),
        );
        // A node that did not join with a token takes no part in the rotation.
        let node_records = records::list::<NodeRecord>(&client).await?;
        for node in client.list::<Value>(NODES, "", &ListParams::default()).await?.items {
            if node_records.iter().all(|record| record.name != meta::name(&node)) {
                credentials.push(["node".to_owned(), meta::name(&node).to_owned()]);
            }
        }
        Ok(credentials)
    }
}

/// Whether a pod has not finished and mounts a ServiceAccount token.
fn uses_token(pod: &Value) -> bool {
    let volumes = pod["spec"]["volumes"].as_array().into_iter().flatten();
    let mut sources =
        volumes.filter_map(|volume| volume["projected"]["sources"].as_array()).flatten();
    !matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
        && sources.any(|source| source["serviceAccountToken"].is_object())
}
