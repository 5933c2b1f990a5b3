//! Watches the ConfigMap `kube-system/kube-dns` and applies it to the DNS server.
//!
//! An invalid ConfigMap changes nothing and gets a Warning event. The last valid data is saved on
//! the node, so it also applies after a restart, while the API is unreachable or the ConfigMap is
//! still invalid.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::bail;
use kontiki_api::object::Identity;
use kontiki_api::resources::CONFIG_MAPS;
use kontiki_client::{
    events::{EventType, ObjectReference, Recorder},
    reflector::{Reflector, ReflectorOptions},
};
use serde::Deserialize;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::{
    routing::Router,
    settings::{ClusterDns, ConfigMapData, Settings},
};
use crate::{Options, failures::Component, lasting_failures};

const NAMESPACE: &str = "kube-system";
const NAME: &str = "kube-dns";

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ConfigMap {
    metadata: Identity,
    data: ConfigMapData,
    binary_data: ConfigMapData,
}

/// Keeps a [`Router`] configured with the last valid ConfigMap.
pub struct Loader<'a> {
    router: &'a Router,
    cluster: ClusterDns,
    /// Copy of `applied` on disk, as JSON.
    file: PathBuf,
    applied: ConfigMapData,
}

impl<'a> Loader<'a> {
    /// Applies the data that `file` holds, if it exists.
    pub fn restore(router: &'a Router, cluster: ClusterDns, file: PathBuf) -> Self {
        let mut loader = Self { router, cluster, file, applied: ConfigMapData::new() };
        if let Err(error) = load_saved(&loader.file)
            .map_err(anyhow::Error::from)
            .and_then(|data| loader.apply(&data))
        {
            tracing::warn!(
                path = %loader.file.display(),
                error = format!("{error:#}"),
                "cannot restore the DNS configuration",
            );
        }
        loader
    }

    /// Applies every change of the ConfigMap. Never returns; `cancel` stops the watch.
    pub async fn watch(mut self, options: &Options, cancel: &CancellationToken) {
        let recorder =
            Recorder::start(options.client.clone(), NAME, &options.node_name, cancel.clone());
        let selector = ReflectorOptions {
            namespace: NAMESPACE.to_owned(),
            field_selector: format!("metadata.name={NAME}"),
            ..ReflectorOptions::default()
        };
        let changed = Arc::new(Notify::new());
        let notify = Arc::clone(&changed);
        let config_maps: Reflector<ConfigMap> = Reflector::start(
            options.client.clone(),
            CONFIG_MAPS,
            selector,
            move |_| notify.notify_one(),
            cancel.clone(),
        );
        config_maps.synced().await;
        // ConfigMap versions are compared by pointer, so that each invalid version is reported only
        // once.
        let mut rejected: Option<Arc<ConfigMap>> = None;
        loop {
            let config_map = config_maps.get(NAMESPACE, NAME).unwrap_or_default();
            let is_reported =
                rejected.as_ref().is_some_and(|rejected| Arc::ptr_eq(rejected, &config_map));
            if !is_reported
                && let Err(error) = options
                    .failures
                    .record(Component::DnsConfiguration, self.update(&config_map).await)
            {
                report_invalid(&recorder, &config_map, &format!("{error:#}"));
                rejected = Some(config_map);
            }
            changed.notified().await;
        }
    }

    async fn update(&mut self, config_map: &ConfigMap) -> anyhow::Result<()> {
        if let Some(key) = config_map.binary_data.keys().next() {
            bail!("{key}: binaryData is not supported; save the value as UTF-8 text");
        }
        if config_map.data == self.applied {
            return Ok(());
        }
        self.apply(&config_map.data)?;
        tracing::info!(
            keys = ?self.applied.keys(),
            "applied the DNS configuration of ConfigMap {NAMESPACE}/{NAME}",
        );
        let file = self.file.clone();
        let data = self.applied.clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || save(&file, &data)).await {
            lasting_failures::DNS_CONFIGURATION.fail("", &error);
            tracing::warn!(
                path = %self.file.display(),
                %error,
                "cannot save the DNS configuration",
            );
        } else {
            lasting_failures::DNS_CONFIGURATION.resolve("");
        }
        Ok(())
    }

    fn apply(&mut self, data: &ConfigMapData) -> anyhow::Result<()> {
        self.router.configure(Settings::parse(data, &self.cluster)?);
        self.applied.clone_from(data);
        Ok(())
    }
}

fn report_invalid(recorder: &Recorder, config_map: &ConfigMap, error: &str) {
    tracing::warn!(
        error,
        "ConfigMap {NAMESPACE}/{NAME} is invalid; the DNS server keeps its last valid configuration"
    );
    let reference = ObjectReference {
        api_version: "v1".to_owned(),
        kind: "ConfigMap".to_owned(),
        namespace: NAMESPACE.to_owned(),
        name: NAME.to_owned(),
        uid: config_map.metadata.uid.clone(),
        ..ObjectReference::default()
    };
    let message = format!("The last valid configuration stays in effect: {error}");
    recorder.event(&reference, EventType::Warning, "InvalidConfiguration", message);
}

fn load_saved(file: &Path) -> io::Result<ConfigMapData> {
    match fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(ConfigMapData::new()),
        bytes => Ok(serde_json::from_slice(&bytes?)?),
    }
}

/// Replaces the file atomically. Performs blocking I/O.
fn save(file: &Path, data: &ConfigMapData) -> io::Result<()> {
    let staged = file.with_extension("tmp");
    let mut output = File::create(&staged)?;
    output.write_all(&serde_json::to_vec(data)?)?;
    output.sync_all()?;
    fs::rename(staged, file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dns::{settings::tests::cluster, zone::QueryType};

    fn with_hosts(text: &str) -> ConfigMap {
        ConfigMap { data: [("hosts".to_owned(), text.to_owned())].into(), ..ConfigMap::default() }
    }

    fn resolves_db(router: &Router) -> bool {
        router.current().hosts.records("db", QueryType::A).is_some()
    }

    #[tokio::test]
    async fn the_last_valid_configuration_survives_errors_and_restarts_until_deletion() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("dns.json");
        let [first, second, third] = [(); 3].map(|()| Router::new(Vec::new()));
        let mut loader = Loader::restore(&first, cluster(), file.clone());
        loader.update(&with_hosts("192.0.2.1 db")).await.unwrap();
        loader.update(&with_hosts("db")).await.unwrap_err();
        let binary = ConfigMap { binary_data: with_hosts("AA==").data, ..ConfigMap::default() };
        assert!(
            loader.update(&binary).await.unwrap_err().to_string().starts_with("hosts: binaryData")
        );
        assert!(resolves_db(&first));

        let mut restarted = Loader::restore(&second, cluster(), file.clone());
        assert!(resolves_db(&second));
        restarted.update(&ConfigMap::default()).await.unwrap();
        Loader::restore(&third, cluster(), file);
        assert!(!resolves_db(&second) && !resolves_db(&third));
    }
}
