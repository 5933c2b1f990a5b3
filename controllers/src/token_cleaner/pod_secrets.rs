//! The Secrets that a pod references.

use std::collections::BTreeSet;

use serde::Deserialize;

use crate::model::{AnyVolume, or_default};

/// The fields of a pod that can name a Secret.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodSecrets {
    spec: PodSpec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodSpec {
    image_pull_secrets: Vec<SecretReference>,
    init_containers: Vec<Container>,
    containers: Vec<Container>,
    ephemeral_containers: Vec<Container>,
    volumes: Vec<AnyVolume<VolumeSource>>,
}

/// An empty name refers to nothing.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SecretReference {
    pub name: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Container {
    env: Vec<EnvVar>,
    env_from: Vec<EnvFromSource>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct EnvVar {
    value_from: EnvVarSource,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct EnvVarSource {
    secret_key_ref: SecretReference,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct EnvFromSource {
    secret_ref: SecretReference,
}

/// The union of the fields with which volume types name a Secret.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct VolumeSource {
    /// Of `secret` and `azureFile` volumes.
    secret_name: String,
    #[serde(deserialize_with = "or_default")]
    secret_ref: SecretReference,
    node_publish_secret_ref: SecretReference,
    /// Of `projected` volumes.
    #[serde(deserialize_with = "or_default")]
    sources: Vec<VolumeProjection>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct VolumeProjection {
    secret: SecretReference,
}

impl PodSecrets {
    pub fn secret_names(&self) -> BTreeSet<&str> {
        let spec = &self.spec;
        let mut references: Vec<_> = spec.image_pull_secrets.iter().collect();
        for container in
            spec.init_containers.iter().chain(&spec.containers).chain(&spec.ephemeral_containers)
        {
            references
                .extend(container.env.iter().map(|variable| &variable.value_from.secret_key_ref));
            references.extend(container.env_from.iter().map(|source| &source.secret_ref));
        }
        let mut names = BTreeSet::new();
        for source in spec.volumes.iter().flat_map(|volume| volume.sources.values().flatten()) {
            names.insert(source.secret_name.as_str());
            references.extend([&source.secret_ref, &source.node_publish_secret_ref]);
            references.extend(source.sources.iter().map(|projection| &projection.secret));
        }
        names.extend(references.into_iter().map(|reference| reference.name.as_str()));
        names.remove("");
        names
    }
}
