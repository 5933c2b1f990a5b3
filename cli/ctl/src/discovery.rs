//! The resources that a server serves, and the names by which a command line refers to them.

use std::{collections::HashSet, ops::Deref, sync::Arc};

use anyhow::{Context, Result};
use kontiki_api::{registry, resources::ResourceKey};
use kontiki_client::grpc::Client;
use kontiki_proto::api;

/// One API version of a resource. Cheap to clone.
#[derive(Clone, Debug, PartialEq)]
pub struct ResourceType(Arc<api::ResourceInfo>);

impl Deref for ResourceType {
    type Target = api::ResourceInfo;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl From<api::ResourceInfo> for ResourceType {
    fn from(info: api::ResourceInfo) -> Self {
        Self(Arc::new(info))
    }
}

impl ResourceType {
    /// A built-in resource, without a discovery request.
    #[must_use]
    pub fn builtin(key: &ResourceKey) -> Self {
        let entry = registry::find_by_key(key);
        let strings = |field: fn(&registry::Resource) -> &'static [&'static str]| {
            entry.map(field).unwrap_or_default().iter().map(|&text| text.to_owned()).collect()
        };
        Self::from(api::ResourceInfo {
            group: key.group.to_owned(),
            version: key.version.to_owned(),
            resource: key.plural.to_owned(),
            singular: key.kind.to_lowercase(),
            kind: key.kind.to_owned(),
            namespaced: key.namespaced,
            verbs: strings(|entry| entry.verbs),
            short_names: strings(|entry| entry.short_names),
            categories: strings(|entry| entry.categories),
            subresources: entry
                .iter()
                .flat_map(|entry| entry.subresources)
                .map(|part| part.name.to_owned())
                .collect(),
        })
    }

    /// The resource of the core group that `name` refers to. That group has the highest priority,
    /// so no discovery is needed.
    #[must_use]
    pub fn core(name: &str) -> Option<Self> {
        let is_named = |entry: &&registry::Resource| {
            entry.key.plural == name || entry.singular == name || entry.short_names.contains(&name)
        };
        registry::all()
            .iter()
            .filter(|entry| entry.key.group.is_empty())
            .find(is_named)
            .map(|entry| Self::builtin(&entry.key))
    }

    /// The `resource` field of a request. A cluster-scoped resource ignores `namespace`.
    #[must_use]
    pub fn resource_ref(&self, namespace: &str) -> Option<api::Resource> {
        self.subresource_ref(namespace, "")
    }

    /// The `resource` field of a request for a subresource.
    #[must_use]
    pub fn subresource_ref(&self, namespace: &str, subresource: &str) -> Option<api::Resource> {
        Some(api::Resource {
            group: self.group.clone(),
            version: self.version.clone(),
            resource: self.resource.clone(),
            namespace: if self.namespaced { namespace.to_owned() } else { String::new() },
            subresource: subresource.to_owned(),
        })
    }

    /// The `apiVersion` of its objects, such as `v1` or `apps/v1`.
    #[must_use]
    pub fn api_version(&self) -> String {
        if self.group.is_empty() {
            self.version.clone()
        } else {
            format!("{}/{}", self.group, self.version)
        }
    }

    /// The lowercase kind with its API group, such as `pod` or `deployment.apps`.
    #[must_use]
    pub fn qualified_kind(&self) -> String {
        self.qualify(&self.kind.to_lowercase())
    }

    /// The plural name with its API group, such as `pods` or `deployments.apps`.
    #[must_use]
    pub fn qualified_resource(&self) -> String {
        self.qualify(&self.resource)
    }

    fn qualify(&self, name: &str) -> String {
        if self.group.is_empty() { name.to_owned() } else { format!("{name}.{}", self.group) }
    }

    /// Whether the resource has a verb such as `list`.
    #[must_use]
    pub fn supports(&self, verb: &str) -> bool {
        self.verbs.iter().any(|supported| supported == verb)
    }

    /// Whether this resource has the given group and kind, in any version.
    #[must_use]
    pub fn is(&self, group: &str, kind: &str) -> bool {
        self.group == group && self.kind == kind
    }
}

/// The server's version and resources.
#[derive(Clone, Debug, Default)]
pub struct Discovery {
    /// The body of `/version`, as JSON.
    pub version: String,
    /// Every version of every resource, in the order of preference.
    pub resources: Vec<ResourceType>,
}

impl Discovery {
    /// Requests the current state from the server.
    pub async fn fetch(client: &Client) -> Result<Self> {
        let response = client.discover().await?;
        Ok(Self {
            version: response.version,
            resources: response.resources.into_iter().map(ResourceType::from).collect(),
        })
    }

    /// Resolves `NAME`, `NAME.GROUP` or `NAME.VERSION.GROUP`, where `NAME` is a plural, a singular,
    /// a kind or a short name.
    pub fn resolve(&self, text: &str) -> Result<ResourceType> {
        let lower = text.to_lowercase();
        let (name, qualifier) = lower.split_once('.').unwrap_or((&lower, ""));
        let resources = self.resources.iter();
        let is_name = |candidate: &&ResourceType| {
            candidate.resource == name
                || candidate.singular == name
                || candidate.kind.eq_ignore_ascii_case(name)
        };
        let is_short_name =
            |candidate: &&ResourceType| candidate.short_names.iter().any(|short| short == name);
        let mut named = resources.clone().filter(is_name).chain(resources.filter(is_short_name));
        let is_exact = |candidate: &&ResourceType| {
            qualifier.is_empty()
                || candidate.group == qualifier
                || qualifier.split_once('.') == Some((&candidate.version, &candidate.group))
        };
        // As in kubectl, a prefix of the group is enough: `storageclasses.storage`.
        let candidate = named
            .clone()
            .find(is_exact)
            .or_else(|| named.find(|candidate| candidate.group.starts_with(qualifier)));
        candidate.cloned().with_context(|| {
            format!(
                "the server doesn't have a resource type {:?}",
                text.split('.').next().unwrap_or(text)
            )
        })
    }

    /// The resource whose objects have this `apiVersion` and `kind`.
    #[must_use]
    pub fn for_kind(&self, api_version: &str, kind: &str) -> Option<ResourceType> {
        self.resources
            .iter()
            .find(|resource| resource.kind == kind && resource.api_version() == api_version)
            .cloned()
    }

    /// Each resource once, in its preferred version.
    pub fn preferred(&self) -> impl Iterator<Item = &ResourceType> {
        let mut seen = HashSet::new();
        self.resources.iter().filter(move |resource| seen.insert(resource.qualified_resource()))
    }

    /// The resources of a category such as `all`; empty if there is no such category.
    #[must_use]
    pub fn category(&self, name: &str) -> Vec<ResourceType> {
        self.preferred()
            .filter(|resource| resource.categories.iter().any(|category| category == name))
            .cloned()
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_resource_resolves() {
        let resources =
            registry::all().iter().map(|entry| ResourceType::builtin(&entry.key)).collect();
        let discovery = Discovery { resources, ..Discovery::default() };
        for (text, api_version) in [
            ("Pod", "v1"),
            ("pods.v1.", "v1"),
            ("events", "v1"),
            ("ev.events.k8s.io", "events.k8s.io/v1"),
            ("deploy.apps", "apps/v1"),
            ("hpa", "autoscaling/v2"),
            ("hpa.v1.autoscaling", "autoscaling/v1"),
            ("storageclass.storage", "storage.k8s.io/v1"),
        ] {
            assert_eq!(discovery.resolve(text).unwrap().api_version(), api_version, "{text}");
        }
        assert_eq!(
            discovery.resolve("pods.apps").unwrap_err().to_string(),
            "the server doesn't have a resource type \"pods\""
        );
        assert_eq!(ResourceType::core("po"), discovery.resolve("pods").ok());
        assert_eq!(
            discovery
                .category("all")
                .iter()
                .filter(|resource| resource.group == "autoscaling")
                .count(),
            1
        );
    }
}
