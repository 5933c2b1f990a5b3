//! The attachment of one sandbox to a network: its stored record, and ADD, CHECK and DEL along the
//! chain of plugins.

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use anyhow::{Context, Result};
use kontiki_client::events::ObjectReference;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{
    config::{Network, Version},
    netns,
    plugin::Invocation,
};
use crate::network::pod::INTERFACE;

/// The parameters recorded at ADD that DEL needs later, and the state of DEL retries.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Attachment {
    /// The sandbox's ID.
    pub id: String,
    pub pod: ObjectReference,
    pub network: Network,
    pub bin_dirs: Vec<PathBuf>,
    pub runtime_config: Map<String, Value>,
    /// The last plugin's result; `None` unless ADD has succeeded.
    pub result: Option<Value>,
    /// Positions of the plugins whose DEL has succeeded.
    pub deleted: BTreeSet<usize>,
    /// The number of failed DEL attempts.
    pub failures: u32,
    /// The time of the first failure, in seconds since the epoch.
    pub first_failure: Option<i64>,
}

impl Attachment {
    fn invocation(&self, command: &'static str, timeout: Duration) -> Invocation<'_> {
        let id = &self.id;
        let ObjectReference { namespace, name, uid, .. } = &self.pod;
        let arguments = format!(
            "IgnoreUnknown=1;K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name};\
             K8S_POD_INFRA_CONTAINER_ID={id};K8S_POD_UID={uid}"
        );
        // The namespace is gone after a reboot, and when DEL is retried.
        let netns = Some(netns::path(id)).filter(|path| netns::is_pinned(path)).unwrap_or_default();
        let environment = vec![
            ("CNI_CONTAINERID", id.clone()),
            ("CNI_NETNS", netns.display().to_string()),
            ("CNI_IFNAME", INTERFACE.to_owned()),
            ("CNI_ARGS", arguments),
        ];
        Invocation { command, bin_dirs: &self.bin_dirs, environment, timeout }
    }

    /// Runs ADD until a plugin fails, and returns the last plugin's result. The first plugin
    /// receives `previous`.
    pub async fn add(&self, previous: Option<Value>, timeout: Duration) -> Result<Value> {
        let invocation = self.invocation("ADD", timeout);
        let mut result = previous;
        for plugin in &self.network.plugins {
            let input = self.network.input(plugin, &self.runtime_config, result.as_ref());
            let output = invocation.run(plugin.kind(), &input).await?;
            let object = serde_json::from_slice(&output);
            let object = object.with_context(|| {
                format!("plugin type={:?} returned an invalid result", plugin.kind())
            })?;
            result = Some(Value::Object(object));
        }
        result.context("the network has no plugins")
    }

    /// Runs CHECK until a plugin fails, if the network allows it.
    pub async fn check(&self, timeout: Duration) -> Result<()> {
        if self.network.disable_check
            || self.network.version < Version::CHECK
            || self.result.is_none()
        {
            return Ok(());
        }
        let invocation = self.invocation("CHECK", timeout);
        for plugin in &self.network.plugins {
            invocation
                .run(
                    plugin.kind(),
                    &self.network.input(plugin, &self.runtime_config, self.result.as_ref()),
                )
                .await?;
        }
        Ok(())
    }

    /// Runs DEL in reverse order for the plugins that still need it, and returns the first error.
    ///
    /// Unlike the CNI specification, this continues after an error, so that one failing plugin
    /// cannot prevent another from releasing the pod's IP address.
    pub async fn delete(&mut self, timeout: Duration) -> Result<()> {
        let invocation = self.invocation("DEL", timeout);
        let mut deleted = self.deleted.clone();
        let mut outcome = Ok(());
        let previous = self.result.as_ref().filter(|_| self.network.version >= Version::CHECK);
        for (index, plugin) in self.network.plugins.iter().enumerate().rev() {
            if deleted.contains(&index) {
                continue;
            }
            match invocation
                .run(plugin.kind(), &self.network.input(plugin, &self.runtime_config, previous))
                .await
            {
                Ok(_) => deleted.extend([index]),
                Err(error) => outcome = outcome.and(Err(error)),
            }
        }
        self.deleted = deleted;
        outcome
    }
}
