//! The environment of a container.
//! <https://kubernetes.io/docs/tasks/inject-data-application/define-interdependent-environment-variables/>

use std::{collections::BTreeMap, net::IpAddr};

use anyhow::{Result, anyhow, bail};
use k8s_openapi::api::core::v1::{Container as ContainerSpec, EnvVarSource, Pod};
use serde::Deserialize;
use serde_json::Value;

use super::{
    downward::{self, DefaultLimits, field_value},
    env_file, model,
};

/// The data that environment variables can reference. Missing objects and files have no entry.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    /// ConfigMap data, by name.
    pub config_maps: BTreeMap<String, BTreeMap<String, String>>,
    /// Decoded Secret data, by name.
    pub secrets: BTreeMap<String, BTreeMap<String, String>>,
    /// Files of the pod's volumes, by volume and path.
    pub files: BTreeMap<(String, String), String>,
    pub pod_ips: Vec<IpAddr>,
    pub host_ips: Vec<IpAddr>,
    /// The node's allocatable resources.
    pub allocatable: DefaultLimits,
}

/// The fields of a Service that its environment variables need.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Service {
    pub metadata: ServiceMetadata,
    pub spec: ServiceSpec,
}

/// Name and namespace of a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct ServiceMetadata {
    pub name: String,
    pub namespace: String,
}

/// Address and ports of a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ServiceSpec {
    /// An IP address, `None` for a headless Service, or empty.
    #[serde(rename = "clusterIP")]
    pub cluster_ip: String,
    pub ports: Vec<ServicePort>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct ServicePort {
    /// May be empty if the Service has only one port.
    pub name: String,
    pub port: u16,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
}

/// The Service discovery environment variables, named as in Kubernetes.
/// <https://kubernetes.io/docs/tutorials/services/connect-applications-service/#environment-variables>
pub fn services<'a>(
    all_services: impl Iterator<Item = &'a Service>,
    namespace: &str,
    enable_service_links: bool,
) -> Vec<(String, String)> {
    let mut selected: BTreeMap<&str, &Service> = BTreeMap::new();
    for service in
        all_services.filter(|service| !matches!(service.spec.cluster_ip.as_str(), "" | "None"))
    {
        let metadata = &service.metadata;
        let is_api_service = metadata.namespace == "default" && metadata.name == "kubernetes";
        if enable_service_links && metadata.namespace == namespace {
            selected.insert(&metadata.name, service);
        } else if is_api_service {
            selected.entry(&metadata.name).or_insert(service);
        }
    }
    let mut variables = Vec::new();
    for service in selected.values() {
        let prefix = service.metadata.name.to_uppercase().replace('-', "_");
        let address = &service.spec.cluster_ip;
        let mut set = |name: String, value: String| variables.push((name, value));
        let Some(first) = service.spec.ports.first() else { continue };
        set(format!("{prefix}_SERVICE_HOST"), address.clone());
        set(format!("{prefix}_SERVICE_PORT"), first.port.to_string());
        for port in service.spec.ports.iter().filter(|port| !port.name.is_empty()) {
            set(
                format!("{prefix}_SERVICE_PORT_{}", port.name.to_uppercase().replace('-', "_")),
                port.port.to_string(),
            );
        }
        let host = if address.contains(':') { format!("[{address}]") } else { address.clone() };
        let url =
            |port: &ServicePort| format!("{}://{host}:{}", port.protocol.to_lowercase(), port.port);
        set(format!("{prefix}_PORT"), url(first));
        for port in &service.spec.ports {
            let stem = format!("{prefix}_PORT_{}_{}", port.port, port.protocol.to_uppercase());
            set(stem.clone(), url(port));
            set(format!("{stem}_PROTO"), port.protocol.to_lowercase());
            set(format!("{stem}_PORT"), port.port.to_string());
            set(format!("{stem}_ADDR"), address.clone());
        }
    }
    variables
}

/// A ConfigMap's `data`. Its `binaryData` is available only to volumes.
pub fn config_map_data(config_map: &Value) -> BTreeMap<String, String> {
    let entries = config_map["data"].as_object().into_iter().flatten();
    entries.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect()
}

/// Names of ConfigMaps and Secrets.
pub struct References {
    pub config_maps: Vec<String>,
    pub secrets: Vec<String>,
}

/// The objects that a container's environment needs.
pub fn references(spec: &ContainerSpec) -> References {
    let mut config_maps = Vec::new();
    let mut secrets = Vec::new();
    for env_from in spec.env_from.iter().flatten() {
        config_maps
            .extend(env_from.config_map_ref.as_ref().map(|reference| reference.name.clone()));
        secrets.extend(env_from.secret_ref.as_ref().map(|reference| reference.name.clone()));
    }
    for source in spec.env.iter().flatten().filter_map(|variable| variable.value_from.as_ref()) {
        config_maps
            .extend(source.config_map_key_ref.as_ref().map(|reference| reference.name.clone()));
        secrets.extend(source.secret_key_ref.as_ref().map(|reference| reference.name.clone()));
    }
    References { config_maps, secrets }
}

/// Volumes and paths of the files that a container's environment needs.
pub fn files(spec: &ContainerSpec) -> impl Iterator<Item = (&str, &str)> {
    let sources = spec
        .env
        .iter()
        .flatten()
        .filter_map(|variable| variable.value_from.as_ref()?.file_key_ref.as_ref());
    sources.map(|file| (file.volume_name.as_str(), file.path.as_str()))
}

/// Builds a container's environment. An error is reported as `CreateContainerConfigError`.
pub fn build(
    pod: &Pod,
    spec: &ContainerSpec,
    services: Vec<(String, String)>,
    sources: &Sources,
) -> Result<Vec<(String, String)>> {
    let mut environment = services;
    let mut declared: Vec<(String, String)> = Vec::new();
    for env_from in spec.env_from.iter().flatten() {
        let prefix = env_from.prefix.as_deref().unwrap_or_default();
        let (data, resource_name, name, optional) = if let Some(reference) =
            &env_from.config_map_ref
        {
            (
                sources.config_maps.get(&reference.name),
                "configmap",
                &reference.name,
                reference.optional,
            )
        } else if let Some(reference) = &env_from.secret_ref {
            (sources.secrets.get(&reference.name), "secret", &reference.name, reference.optional)
        } else {
            continue;
        };
        match data {
            Some(entries) => entries.iter().for_each(|(key, value)| {
                set(&mut declared, format!("{prefix}{key}"), value.clone());
            }),
            None if optional == Some(true) => {}
            None => bail!("{resource_name} \"{name}\" not found"),
        }
    }
    for variable in spec.env.iter().flatten() {
        let value = match &variable.value_from {
            None => {
                let look_up = |name: &str| {
                    look_up_variable(name, &declared)
                        .or_else(|| look_up_variable(name, &environment))
                };
                Some(expand_with(variable.value.as_deref().unwrap_or_default(), look_up))
            }
            Some(source) => resolve_value_from(pod, spec, source, sources)?,
        };
        if let Some(value) = value {
            set(&mut declared, variable.name.clone(), value);
        }
    }
    for (name, value) in declared {
        set(&mut environment, name, value);
    }
    Ok(environment)
}

fn set(list: &mut Vec<(String, String)>, name: String, value: String) {
    match list.iter_mut().find(|(existing, _)| *existing == name) {
        Some((_, existing)) => *existing = value,
        None => list.push((name, value)),
    }
}

/// Formats addresses as a comma-separated list.
fn join_addresses(addresses: Option<&[IpAddr]>) -> String {
    addresses.unwrap_or_default().iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

fn resolve_value_from(
    pod: &Pod,
    spec: &ContainerSpec,
    source: &EnvVarSource,
    sources: &Sources,
) -> Result<Option<String>> {
    if let Some(field) = &source.field_ref {
        return match field.field_path.as_str() {
            "status.podIP" => Ok(Some(join_addresses(sources.pod_ips.get(..1)))),
            "status.podIPs" => Ok(Some(join_addresses(Some(&sources.pod_ips)))),
            "status.hostIP" => Ok(Some(join_addresses(sources.host_ips.get(..1)))),
            "status.hostIPs" => Ok(Some(join_addresses(Some(&sources.host_ips)))),
            path => field_value(pod, path).map(Some),
        };
    }
    if let Some(resource) = &source.resource_field_ref {
        let other = resource.container_name.as_deref().and_then(|name| model::container(pod, name));
        let container = other.as_deref().unwrap_or(spec);
        let divisor = resource.divisor.as_ref().map(|divisor| divisor.0.as_str());
        return downward::resource_value(
            container,
            &resource.resource,
            divisor,
            &sources.allocatable.for_pod(pod),
        )
        .map(Some);
    }
    if let Some(file) = &source.file_key_ref {
        let text = sources.files.get(&(file.volume_name.clone(), file.path.clone()));
        let value = text
            .map(|text| env_file::look_up(text, &file.key))
            .transpose()?
            .flatten()
            .filter(|value| !value.is_empty());
        return match value {
            None if file.optional != Some(true) => Err(anyhow!(
                "environment variable key {:?} not found in file {:?}",
                file.key,
                file.path
            )),
            value => Ok(value),
        };
    }
    let (entries, key, resource_name, name, optional) =
        if let Some(reference) = &source.config_map_key_ref {
            (
                sources.config_maps.get(&reference.name),
                &reference.key,
                "configmap",
                &reference.name,
                reference.optional,
            )
        } else if let Some(reference) = &source.secret_key_ref {
            (
                sources.secrets.get(&reference.name),
                &reference.key,
                "secret",
                &reference.name,
                reference.optional,
            )
        } else {
            return Ok(None);
        };
    let kind = if resource_name == "secret" { "Secret" } else { "ConfigMap" };
    match (entries.map(|entries| entries.get(key)), optional) {
        (Some(Some(value)), _) => Ok(Some(value.clone())),
        (_, Some(true)) => Ok(None),
        (None, _) => Err(anyhow!("{resource_name} \"{name}\" not found")),
        (Some(None), _) => {
            Err(anyhow!("couldn't find key {key} in {kind} {}/{name}", model::namespace(pod)))
        }
    }
}

/// Looks up a variable. The last definition wins.
pub fn look_up_variable<'a>(name: &str, variables: &'a [(String, String)]) -> Option<&'a str> {
    variables.iter().rev().find(|(existing, _)| existing == name).map(|(_, value)| value.as_str())
}

/// Replaces `$(NAME)` with the variable's value. `$$` is a literal dollar sign, and unknown
/// references are left unchanged.
pub fn expand(text: &str, variables: &[(String, String)]) -> String {
    expand_with(text, |name| look_up_variable(name, variables))
}

/// Like [`expand`], with a custom lookup function.
pub fn expand_with<'a>(text: &str, mut value: impl FnMut(&str) -> Option<&'a str>) -> String {
    let mut expanded = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(index) = rest.find('$') {
        expanded.push_str(&rest[..index]);
        rest = &rest[index + 1..];
        if let Some(after) = rest.strip_prefix('$') {
            expanded.push('$');
            rest = after;
        } else if let Some((name, after)) =
            rest.strip_prefix('(').and_then(|inner| inner.split_once(')'))
        {
            match value(name) {
                Some(value) => expanded.push_str(value),
                None => expanded.push_str(&format!("$({name})")),
            }
            rest = after;
        } else {
            expanded.push('$');
        }
    }
    expanded + rest
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn references_are_expanded_as_kubernetes_does() {
        let variables = [("A".to_owned(), "1".to_owned())];
        let cases = [
            ("$(A)", "1"),
            ("$$(A)", "$(A)"),
            ("$(B)", "$(B)"),
            ("x$", "x$"),
            ("$(A", "$(A"),
            ("$A $(A)!", "$A 1!"),
        ];
        for (text, expected) in cases {
            assert_eq!(expand(text, &variables), expected, "{text}");
        }
    }

    fn pod(container: serde_json::Value) -> Pod {
        let metadata = json!({"name": "p", "namespace": "n", "labels": {"app": "web"}});
        serde_json::from_value(json!({"metadata": metadata, "spec": {"containers": [container]}}))
            .unwrap()
    }

    #[test]
    fn value_sources_are_resolved_and_missing_ones_are_errors() {
        let pod = pod(json!({
            "name": "a",
            "env": [
                {"name": "X", "value": "$(Y)"},
                {"name": "Y", "valueFrom": {"configMapKeyRef": {"name": "c", "key": "k"}}},
                {"name": "Z", "value": "<$(Y)>"},
                {"name": "L", "valueFrom": {"fieldRef": {"fieldPath": "metadata.labels['app']"}}},
            ],
        }));
        let spec = &model::containers(&pod)[0];
        let mut sources = Sources::default();
        assert_eq!(
            build(&pod, spec, vec![], &sources).unwrap_err().to_string(),
            "configmap \"c\" not found"
        );
        sources.config_maps.insert("c".into(), BTreeMap::new());
        assert_eq!(
            build(&pod, spec, vec![], &sources).unwrap_err().to_string(),
            "couldn't find key k in ConfigMap n/c"
        );
        sources.config_maps.insert("c".into(), BTreeMap::from([("k".into(), "v".into())]));
        let variables: BTreeMap<_, _> =
            build(&pod, spec, vec![], &sources).unwrap().into_iter().collect();
        assert_eq!(
            (
                variables["X"].as_str(),
                variables["Y"].as_str(),
                variables["Z"].as_str(),
                variables["L"].as_str()
            ),
            ("$(Y)", "v", "<v>", "web")
        );
    }

    #[test]
    fn config_map_binary_data_is_not_exposed_as_variables() {
        let config_map = json!({"data": {"mode": "fast"}, "binaryData": {"store": "AAEC"}});
        assert_eq!(
            config_map_data(&config_map),
            BTreeMap::from([("mode".to_owned(), "fast".to_owned())])
        );
        assert!(config_map_data(&json!({})).is_empty());
    }

    #[test]
    fn service_variables_cover_the_namespace_and_the_api_server() {
        let service = |namespace: &str, name: &str| Service {
            metadata: ServiceMetadata { name: name.into(), namespace: namespace.into() },
            spec: ServiceSpec {
                cluster_ip: "10.96.0.9".into(),
                ports: vec![ServicePort { name: "http".into(), port: 80, protocol: "TCP".into() }],
            },
        };
        let all = [service("n", "my-web"), service("other", "x"), service("default", "kubernetes")];
        let variables: BTreeMap<_, _> = services(all.iter(), "n", true).into_iter().collect();
        assert_eq!(variables["MY_WEB_SERVICE_PORT_HTTP"], "80");
        assert_eq!(variables["KUBERNETES_PORT_80_TCP"], "tcp://10.96.0.9:80");
        assert!(!variables.contains_key("X_SERVICE_HOST"));
        assert_eq!(services(all.iter(), "n", false).len(), 8);
        let mut ipv6 = service("n", "six");
        ipv6.spec.cluster_ip = "fd00::9".into();
        let variables: BTreeMap<_, _> =
            services(std::iter::once(&ipv6), "n", true).into_iter().collect();
        assert_eq!(
            (variables["SIX_PORT"].as_str(), variables["SIX_PORT_80_TCP_ADDR"].as_str()),
            ("tcp://[fd00::9]:80", "fd00::9")
        );
    }
}
