//! API discovery: built-in resources, which are known statically, and resources that CRDs and
//! aggregated APIs add at run time.

use std::{
    collections::{BTreeMap, HashSet},
    sync::LazyLock,
};

use bytes::Bytes;
use futures::future::join_all;
use http::Method;
use kontiki_api::{registry, resources::ResourceKey};
use kontiki_client::{Client, Error};
use parking_lot::Mutex;
use serde::{Deserialize, de::DeserializeOwned};

/// A served resource and its verbs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiResource {
    pub key: ResourceKey,
    verbs: Vec<String>,
}

impl ApiResource {
    /// Whether the resource supports `verb`.
    pub fn supports(&self, verb: &str) -> bool {
        self.verbs.iter().any(|supported| supported == verb)
    }
}

#[derive(Deserialize)]
struct GroupList {
    groups: Vec<Group>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Group {
    name: String,
    preferred_version: Version,
    #[serde(default)]
    versions: Vec<Version>,
}

#[derive(Deserialize, PartialEq, Eq)]
struct Version {
    version: String,
}

impl Group {
    /// The (group, version) pairs, preferred version first.
    fn versions(self) -> impl Iterator<Item = (String, String)> {
        let Self { name, preferred_version: preferred, versions } = self;
        let others: Vec<_> = versions.into_iter().filter(|version| *version != preferred).collect();
        std::iter::once(preferred).chain(others).map(move |version| (name.clone(), version.version))
    }
}

#[derive(Deserialize)]
struct ResourceList {
    #[serde(default)]
    resources: Vec<Resource>,
}

#[derive(Deserialize)]
struct Resource {
    name: String,
    kind: String,
    namespaced: bool,
    #[serde(default)]
    verbs: Vec<String>,
}

pub fn built_in() -> Vec<ApiResource> {
    let verbs = |verbs: &[&str]| verbs.iter().map(|verb| (*verb).to_owned()).collect();
    // A resource that is served in several versions is listed only in its storage version.
    let stored = registry::all().iter().filter(|resource| resource.conversion.is_none());
    stored.map(|resource| ApiResource { key: resource.key, verbs: verbs(resource.verbs) }).collect()
}

/// Interns a string by leaking it once. Resource names are few and recur, so the leak is small.
fn intern(text: &str) -> &'static str {
    static TEXTS: LazyLock<Mutex<HashSet<&'static str>>> = LazyLock::new(Mutex::default);
    let mut texts = TEXTS.lock();
    if let Some(existing) = texts.get(text) {
        return existing;
    }
    let text: &'static str = Box::leak(text.to_owned().into_boxed_str());
    texts.insert(text);
    text
}

/// The possibly partial result of discovering CRDs and aggregated APIs.
#[derive(Debug, Default)]
pub struct DynamicResources {
    pub resources: Vec<ApiResource>,
    /// The error of each group version whose discovery failed.
    pub failures: BTreeMap<String, String>,
}

impl DynamicResources {
    /// Whether discovery failed for the resource's group version, so that it may exist without
    /// being listed.
    pub fn has_failed_for(&self, key: &ResourceKey) -> bool {
        self.failures.contains_key(&key.api_version())
    }

    /// Upstream's message for the discovery failures; `None` if there are none.
    pub fn failure_message(&self) -> Option<String> {
        if self.failures.is_empty() {
            return None;
        }
        let failures: Vec<_> =
            self.failures.iter().map(|(version, error)| format!("{version}: {error}")).collect();
        let message =
            format!("unable to retrieve the complete list of server APIs: {}", failures.join(", "));
        Some(format!(
            "Discovery failed for some groups, {} failing: {message}",
            self.failures.len()
        ))
    }
}

/// Discovers custom and aggregated resources, using each resource's preferred version where it is
/// served. An unavailable aggregated API server affects only its own group versions.
pub async fn discover_dynamic(client: &Client) -> Result<DynamicResources, Error> {
    let built_in = || registry::all().iter().map(|resource| resource.key);
    let groups: GroupList = get(client, "/apis".to_owned()).await?;
    let is_dynamic = |(group, version): &(String, String)| {
        !built_in().any(|key| key.group == group && key.version == version)
    };
    let calls = groups.groups.into_iter().flat_map(Group::versions).filter(is_dynamic).map(
        async |(group, version)| {
            let list = get::<ResourceList>(client, format!("/apis/{group}/{version}")).await;
            (group, version, list)
        },
    );
    let mut dynamic = DynamicResources::default();
    let mut listed = built_in().map(|key| (key.group, key.plural)).collect::<HashSet<_>>();
    for (group, version, list) in join_all(calls).await {
        match list {
            Ok(list) => {
                let unlisted = parse_resources(&group, &version, list)
                    .filter(|kind| listed.insert((kind.key.group, kind.key.plural)));
                dynamic.resources.extend(unlisted);
            }
            // The group version was removed after it was listed.
            Err(error) if error.is_not_found() => {}
            Err(error) => {
                dynamic.failures.insert(format!("{group}/{version}"), error.to_string());
            }
        }
    }
    Ok(dynamic)
}

/// Finds a matching resource in a group, trying the preferred version first. Returns `None` if none
/// is served.
pub async fn find(
    client: &Client,
    group: &str,
    matches: impl Fn(&ResourceKey) -> bool,
) -> Result<Option<ResourceKey>, Error> {
    if group.is_empty() {
        return Ok(None);
    }
    let Some(discovered) = ignore_not_found(get::<Group>(client, format!("/apis/{group}")).await)?
    else {
        return Ok(None);
    };
    for (group, version) in discovered.versions() {
        let discovered = ignore_not_found(
            get::<ResourceList>(client, format!("/apis/{group}/{version}")).await,
        )?;
        let mut keys = discovered
            .into_iter()
            .flat_map(|discovered| parse_resources(&group, &version, discovered))
            .map(|api_resource| api_resource.key);
        if let Some(key) = keys.find(&matches) {
            return Ok(Some(key));
        }
    }
    Ok(None)
}

/// Resolves an `apiVersion` and `kind`, as in an owner reference, to a resource.
pub async fn resolve_kind(
    client: &Client,
    api_version: &str,
    kind: &str,
) -> Result<ResourceKey, Error> {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let matches = |api_resource: &ApiResource| {
        api_resource.key.kind == kind && api_resource.key.group == group
    };
    if let Some(existing) = built_in().into_iter().find(matches) {
        return Ok(existing.key);
    }
    let list = get::<ResourceList>(client, format!("/apis/{group}/{version}")).await?;
    let missing =
        || Error::Configuration(format!("no matches for kind {kind:?} in version {api_version:?}"));
    parse_resources(group, version, list)
        .find(matches)
        .map(|api_resource| api_resource.key)
        .ok_or_else(missing)
}

fn parse_resources<'a>(
    group: &'a str,
    version: &'a str,
    list: ResourceList,
) -> impl Iterator<Item = ApiResource> + use<'a> {
    list.resources.into_iter().filter(|resource| !resource.name.contains('/')).map(
        move |resource| {
            let key = ResourceKey {
                group: intern(group),
                version: intern(version),
                plural: intern(&resource.name),
                kind: intern(&resource.kind),
                namespaced: resource.namespaced,
            };
            ApiResource { key, verbs: resource.verbs }
        },
    )
}

/// Maps NotFound to `None`.
fn ignore_not_found<T>(response: Result<T, Error>) -> Result<Option<T>, Error> {
    match response {
        Err(error) if error.is_not_found() => Ok(None),
        response => response.map(Some),
    }
}

async fn get<T: DeserializeOwned>(client: &Client, path: String) -> Result<T, Error> {
    let body = client.request(Method::GET, path.clone(), "", Bytes::new()).await?;
    serde_json::from_slice(&body)
        .map_err(|error| Error::Decode { path, message: error.to_string() })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn custom_resources_are_parsed_and_discovery_failures_reported() {
        let document = r#"{"resources": [
            {"name": "foos", "kind": "Foo", "namespaced": true, "verbs": ["delete", "deletecollection", "list", "watch"]},
            {"name": "foos/status", "kind": "Foo", "namespaced": true, "verbs": ["get"]}]}"#;
        let actual: Vec<_> =
            parse_resources("example.com", "v1", serde_json::from_str(document).unwrap()).collect();
        assert_eq!(actual.len(), 1);
        assert_eq!(actual[0].key.path("n", "a"), "/apis/example.com/v1/namespaces/n/foos/a");
        assert!(actual[0].supports("deletecollection") && !actual[0].supports("get"));
        let mut dynamic = DynamicResources { resources: actual, ..DynamicResources::default() };
        assert_eq!(
            (dynamic.failure_message(), dynamic.has_failed_for(&dynamic.resources[0].key)),
            (None, false)
        );
        dynamic.failures.insert(
            "example.com/v1".into(),
            "the server is currently unable to handle the request".into(),
        );
        assert!(dynamic.has_failed_for(&dynamic.resources[0].key));
        assert_eq!(
            dynamic.failure_message().unwrap(),
            "Discovery failed for some groups, 1 failing: unable to retrieve the complete list of \
             server APIs: example.com/v1: the server is currently unable to handle the request"
        );
    }
}
