//! Applies a server's `--pod-network` to the cluster's setting.
//!
//! Only a flag that has changed since the server's last start is applied. Otherwise a reboot of a
//! server with an outdated flag would switch the whole cluster back.

use anyhow::Result;
use kontiki_api::resources::CONFIG_MAPS;
use kontiki_client::Patch;
use kontiki_kubelet::network::routes::{CONFIG_MAP, MODE_KEY, Mode};
use serde_json::{Value, json};

use crate::{server::Running, state::Phase};

pub async fn sync(running: &Running) -> Result<()> {
    let flag = running.server.options.pod_network;
    let state = running.server.state.get();
    if let Some(mode) = flag.or((state.phase == Phase::Creating).then_some(Mode::Vxlan)) {
        let conflict = write(running, mode, flag != state.pod_network).await?.map(|current| {
            format!(
                "its --pod-network is {mode}, but the cluster's is {current}; restart it without \
                 the flag"
            )
        });
        running.report("apply --pod-network", conflict.into_iter().collect());
    }
    running.server.state.update(|state| state.pod_network = flag)
}

/// Stores `mode` if `overwrites` is set or the cluster is new. Returns the cluster's mode if it
/// still differs.
async fn write(running: &Running, mode: Mode, overwrites: bool) -> Result<Option<String>> {
    let client = &running.client;
    let (namespace, name) = CONFIG_MAP;
    let wanted = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": { "name": name },
        "data": { MODE_KEY: mode },
    });
    let stored = match client.get::<Value>(CONFIG_MAPS, namespace, name).await {
        Err(error)
            if error.is_not_found()
                && (overwrites || running.server.state.get().phase == Phase::Creating) =>
        {
            client.create::<Value>(CONFIG_MAPS, namespace, &wanted).await?
        }
        Err(error) if error.is_not_found() => Value::Null,
        Ok(_) if overwrites => {
            client.patch(CONFIG_MAPS, namespace, name, None, Patch::Merge(wanted)).await?
        }
        stored => stored?,
    };
    let current = stored["data"][MODE_KEY].as_str().unwrap_or("not set");
    Ok((current.parse() != Ok(mode)).then(|| current.to_owned()))
}
