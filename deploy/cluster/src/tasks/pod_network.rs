//! Applies a server's `--pod-network` to the cluster's setting.
//!
//! Only a flag that has changed since the server's last start is applied. Otherwise a reboot of a
//! server with an outdated flag would switch the whole cluster back.

use anyhow::Result;
use kontiki_api::resources::CONFIG_MAPS;
use kontiki_client::Patch;
use kontiki_kubelet::network::routes::{CONFIG_MAP, MODE_KEY, Mode};
use serde_json::{Value, json};

use crate::{server::ServerContext, state::Phase};

pub async fn sync(context: &ServerContext) -> Result<()> {
    let flag = context.server.options.pod_network;
    let state = context.server.state.get();
    if let Some(mode) = flag.or((state.phase == Phase::Creating).then_some(Mode::Vxlan)) {
        let conflict = write(context, mode, flag != state.pod_network).await?.map(|current| {
            format!(
                "its --pod-network is {mode}, but the cluster's is {current}; restart it without \
                 the flag"
            )
        });
        context.report_problems("apply --pod-network", conflict.into_iter().collect());
    }
    context.server.state.update(|state| state.pod_network = flag)
}

/// Stores `mode` if `overwrites` is set or the cluster is new. Returns the cluster's mode if it
/// still differs.
async fn write(context: &ServerContext, mode: Mode, overwrites: bool) -> Result<Option<String>> {
    let client = &context.client;
    let (namespace, name) = CONFIG_MAP;
    let desired = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": { "name": name },
        "data": { MODE_KEY: mode },
    });
    let stored = match client.get::<Value>(CONFIG_MAPS, namespace, name).await {
        Err(error)
            if error.is_not_found()
                && (overwrites || context.server.state.get().phase == Phase::Creating) =>
        {
            client.create::<Value>(CONFIG_MAPS, namespace, &desired).await?
        }
        Err(error) if error.is_not_found() => Value::Null,
        Ok(_) if overwrites => {
            client.patch(CONFIG_MAPS, namespace, name, None, Patch::Merge(desired)).await?
        }
        stored => stored?,
    };
    let current = stored["data"][MODE_KEY].as_str().unwrap_or("not set");
    Ok((current.parse() != Ok(mode)).then(|| current.to_owned()))
}
