//! The contents of volumes that come from the API: ConfigMap, Secret, downward API, projected and
//! tokens.

use std::collections::BTreeMap;

use anyhow::{Context, Result, anyhow, bail};
use k8s_openapi::api::core::v1::{
    Container, DownwardAPIVolumeFile, KeyToPath, Pod, Volume, VolumeProjection,
};
use kontiki_api::resources::{CONFIG_MAPS, ResourceKey, SECRETS};

use super::{
    VolumeContext,
    atomic::{Entries, Entry},
    ownership,
    tokens::token,
};
use crate::pods::{
    downward::{field_value, resource_value},
    environment::Sources,
    model,
};

const DEFAULT_MODE: i32 = 0o644;

fn mode(explicit: Option<i32>, default: Option<i32>) -> u32 {
    u32::try_from(explicit.or(default).unwrap_or(DEFAULT_MODE)).unwrap_or(0o644)
}

/// The plugin name in the directory path of a volume that the kubelet populates; `None` for other
/// volumes.
pub fn plugin_name(volume: &Volume) -> Option<&'static str> {
    match volume {
        Volume { config_map: Some(_), .. } => Some("configmap"),
        Volume { secret: Some(_), .. } => Some("secret"),
        Volume { downward_api: Some(_), .. } => Some("downward-api"),
        Volume { projected: Some(_), .. } => Some("projected"),
        _ => None,
    }
}

/// Computes the files of a ConfigMap, Secret, downward API or projected volume.
pub async fn files(
    access: &VolumeContext<'_>,
    pod: &Pod,
    volume: &Volume,
    sources: &Sources,
) -> Result<Entries> {
    if let Some(source) = &volume.config_map {
        let keys = KeySelection {
            items: source.items.as_deref(),
            mode: source.default_mode,
            optional: source.optional == Some(true),
        };
        return object_files(access, pod, CONFIG_MAPS, &source.name, keys).await;
    }
    if let Some(source) = &volume.secret {
        let name = source.secret_name.as_deref().unwrap_or_default();
        let keys = KeySelection {
            items: source.items.as_deref(),
            mode: source.default_mode,
            optional: source.optional == Some(true),
        };
        return object_files(access, pod, SECRETS, name, keys).await;
    }
    if let Some(source) = &volume.downward_api {
        return downward_api_files(
            pod,
            source.items.as_deref().unwrap_or_default(),
            source.default_mode,
            sources,
        );
    }
    let mut entries = Entries::new();
    if let Some(source) = &volume.projected {
        // The API server empties a source whose feature gate is disabled.
        for projection in source
            .sources
            .iter()
            .flatten()
            .filter(|projection| **projection != VolumeProjection::default())
        {
            entries.extend(
                projection_files(access, pod, projection, source.default_mode, sources).await?,
            );
        }
    }
    Ok(entries)
}

struct KeySelection<'a> {
    items: Option<&'a [KeyToPath]>,
    mode: Option<i32>,
    optional: bool,
}

async fn object_files(
    access: &VolumeContext<'_>,
    pod: &Pod,
    kind: ResourceKey,
    name: &str,
    keys: KeySelection<'_>,
) -> Result<Entries> {
    let kind_name = if kind == SECRETS { "secret" } else { "configmap" };
    let reference = (kind, model::namespace(pod).to_owned(), name.to_owned());
    let data = match access.objects.contents(&reference, access.is_refresh).await {
        Ok(contents) => contents,
        Err(error) if error.is_not_found() && keys.optional => BTreeMap::new(),
        Err(error) if error.is_not_found() => bail!("{kind_name} \"{name}\" not found"),
        Err(error) => return Err(error.into()),
    };
    let Some(items) = keys.items.filter(|items| !items.is_empty()) else {
        let entry =
            |(key, contents)| (key, Entry { contents, mode: mode(None, keys.mode), owner: None });
        return Ok(data.into_iter().map(entry).collect());
    };
    let mut entries = Entries::new();
    for item in items {
        match data.get(&item.key) {
            Some(contents) => {
                let entry = Entry {
                    contents: contents.clone(),
                    mode: mode(item.mode, keys.mode),
                    owner: None,
                };
                entries.insert(item.path.clone(), entry);
            }
            None if keys.optional => {}
            None if kind != SECRETS => {
                bail!("configmap references non-existent config key: {}", item.key);
            }
            None => bail!("references non-existent {kind_name} key: {}", item.key),
        }
    }
    Ok(entries)
}

fn downward_api_files(
    pod: &Pod,
    items: &[DownwardAPIVolumeFile],
    default: Option<i32>,
    sources: &Sources,
) -> Result<Entries> {
    let mut entries = Entries::new();
    for item in items {
        let text = if let Some(field) = &item.field_ref {
            field_value(pod, &field.field_path)?
        } else if let Some(resource) = &item.resource_field_ref {
            let name = resource.container_name.as_deref().unwrap_or_default();
            let container = model::container(pod, name)
                .with_context(|| format!("container {name} not found"))?;
            let divisor = resource.divisor.as_ref().map(|divisor| divisor.0.as_str());
            resource_value(&container, &resource.resource, divisor, &sources.allocatable)?
        } else {
            String::new()
        };
        entries.insert(
            item.path.clone(),
            Entry { contents: text.into_bytes(), mode: mode(item.mode, default), owner: None },
        );
    }
    Ok(entries)
}

async fn projection_files(
    access: &VolumeContext<'_>,
    pod: &Pod,
    projection: &VolumeProjection,
    default: Option<i32>,
    sources: &Sources,
) -> Result<Entries> {
    if let Some(source) = &projection.config_map {
        let keys = KeySelection {
            items: source.items.as_deref(),
            mode: default,
            optional: source.optional == Some(true),
        };
        return object_files(access, pod, CONFIG_MAPS, &source.name, keys).await;
    }
    if let Some(source) = &projection.secret {
        let keys = KeySelection {
            items: source.items.as_deref(),
            mode: default,
            optional: source.optional == Some(true),
        };
        return object_files(access, pod, SECRETS, &source.name, keys).await;
    }
    if let Some(source) = &projection.downward_api {
        return downward_api_files(
            pod,
            source.items.as_deref().unwrap_or_default(),
            default,
            sources,
        );
    }
    if let Some(source) = &projection.service_account_token {
        let audience = source.audience.as_deref().unwrap_or_default();
        let contents =
            token(access, pod, audience, source.expiration_seconds).await?.text.into_bytes();
        return Ok(Entries::from([(source.path.clone(), token_file(pod, contents, default))]));
    }
    if let Some(source) = &projection.cluster_trust_bundle {
        return if source.optional == Some(true) {
            Ok(Entries::from([(
                source.path.clone(),
                Entry { contents: Vec::new(), mode: mode(None, default), owner: None },
            )]))
        } else {
            Err(anyhow!("no ClusterTrustBundle matches the projection"))
        };
    }
    Err(anyhow!("this kind of projection is not supported on this node"))
}

/// A token file, readable only by the pod's `runAsUser` and `fsGroup` if either is set.
fn token_file(pod: &Pod, contents: Vec<u8>, default: Option<i32>) -> Entry {
    let owner = common_run_as_user(pod);
    let is_restricted = owner.is_some() || ownership::pod_fs_group(pod).is_some();
    Entry { contents, mode: if is_restricted { 0o600 } else { mode(None, default) }, owner }
}

/// The `runAsUser` shared by all containers, if any.
fn common_run_as_user(pod: &Pod) -> Option<u32> {
    let spec = pod.spec.as_ref()?;
    let pod_user = spec.security_context.as_ref().and_then(|security| security.run_as_user);
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let explicit = |container: &Container| {
        container.security_context.as_ref().and_then(|security| security.run_as_user)
    };
    let mut users = containers.map(|container| explicit(container).or(pod_user));
    let first = users.next()??;
    users.all(|user| user == Some(first)).then_some(u32::try_from(first).ok()?)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn token_file_is_restricted_to_run_as_user_and_fs_group() {
        for (pod_user, containers, mode, owner) in [
            (json!({}), json!([{"name": "a"}]), 0o644, None),
            (json!({"runAsUser": 1000}), json!([{"name": "a"}, {"name": "b"}]), 0o600, Some(1000)),
            (
                json!({"runAsUser": 1000}),
                json!([{"name": "a"}, {"name": "b", "securityContext": {"runAsUser": 7}}]),
                0o644,
                None,
            ),
            (
                json!({}),
                json!([{"name": "a", "securityContext": {"runAsUser": 7}}]),
                0o600,
                Some(7),
            ),
            (json!({"fsGroup": 20}), json!([{"name": "a"}]), 0o600, None),
        ] {
            let pod: Pod = serde_json::from_value(
                json!({"spec": {"securityContext": pod_user, "containers": containers}}),
            )
            .unwrap();
            let file = token_file(&pod, Vec::new(), None);
            assert_eq!((file.mode, file.owner), (mode, owner), "{pod:?}");
        }
    }
}
