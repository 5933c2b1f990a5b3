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
pub struct Served {
    pub key: ResourceKey,
    verbs: Vec<String>,
}

impl Served {
    /// Whether the resource supports `verb`.
    pub fn can(&self, verb: &str) -> bool {
        self.verbs.iter().any(|own| own == verb)
    }
}

#[derive(Deserialize)]
struct Groups {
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
struct Resources {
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

pub fn built_in() -> Vec<Served> {
    let verbs = |verbs: &[&str]| verbs.iter().map(|verb| (*verb).to_owned()).collect();
    // A resource that is served in several versions is listed only in its storage version.
    let stored = registry::all().iter().filter(|resource| resource.conversion.is_none());
    stored.map(|resource| Served { key: resource.key, verbs: verbs(resource.verbs) }).collect()
}

/// Interns a string by leaking it once. Resource names are few and recur, so the leak is small.
fn interned(text: &str) -> &'static str {
    static TEXTS: LazyLock<Mutex<HashSet<&'static str>>> = LazyLock::new(Mutex::default);
    let mut texts = TEXTS.lock();
    if let Some(known) = texts.get(text) {
        return known;
    }
    let text: &'static str = Box::leak(text.to_owned().into_boxed_str());
    texts.insert(text);
    text
}

/// The possibly partial result of discovering CRDs and aggregated APIs.
#[derive(Debug, Default)]
pub struct Added {
    pub served: Vec<Served>,
    /// The error of each group version whose discovery failed.
    pub failures: BTreeMap<String, String>,
}

impl Added {
    /// Whether discovery failed for the resource's group version, so that it may exist without
    /// being listed.
    pub fn may_have(&self, key: &ResourceKey) -> bool {
        self.failures.contains_key(&key.api_version())
    }

    /// Upstream's message for the discovery failures; `None` if there are none.
    pub fn problem(&self) -> Option<String> {
        if self.failures.is_empty() {
            return None;
        }
        let each: Vec<_> =
            self.failures.iter().map(|(version, error)| format!("{version}: {error}")).collect();
        let words =
            format!("unable to retrieve the complete list of server APIs: {}", each.join(", "));
        Some(format!("Discovery failed for some groups, {} failing: {words}", self.failures.len()))
    }
}

/// Discovers custom and aggregated resources, using each resource's preferred version where it is
/// served. An unavailable aggregated API server affects only its own group versions.
pub async fn added(client: &Client) -> Result<Added, Error> {
    let built_in = || registry::all().iter().map(|resource| resource.key);
    let groups: Groups = get(client, "/apis".to_owned()).await?;
    let is_added = |(group, version): &(String, String)| {
        !built_in().any(|key| key.group == group && key.version == version)
    };
    let calls = groups.groups.into_iter().flat_map(Group::versions).filter(is_added).map(
        async |(group, version)| {
            let found = get::<Resources>(client, format!("/apis/{group}/{version}")).await;
            (group, version, found)
        },
    );
    let mut added = Added::default();
    let mut seen = built_in().map(|key| (key.group, key.plural)).collect::<HashSet<_>>();
    for (group, version, found) in join_all(calls).await {
        match found {
            Ok(found) => {
                let fresh = kinds(&group, &version, found)
                    .filter(|kind| seen.insert((kind.key.group, kind.key.plural)));
                added.served.extend(fresh);
            }
            // The group version was removed after it was listed.
            Err(error) if error.is_not_found() => {}
            Err(error) => {
                added.failures.insert(format!("{group}/{version}"), error.to_string());
            }
        }
    }
    Ok(added)
}

/// Finds a matching resource in a group, trying the preferred version first. Returns `None` if none
/// is served.
pub async fn find(
    client: &Client,
    group: &str,
    is: impl Fn(&ResourceKey) -> bool,
) -> Result<Option<ResourceKey>, Error> {
    if group.is_empty() {
        return Ok(None);
    }
    let Some(found) = ignore_not_found(get::<Group>(client, format!("/apis/{group}")).await)?
    else {
        return Ok(None);
    };
    for (group, version) in found.versions() {
        let found =
            ignore_not_found(get::<Resources>(client, format!("/apis/{group}/{version}")).await)?;
        let mut keys = found
            .into_iter()
            .flat_map(|found| kinds(&group, &version, found))
            .map(|served| served.key);
        if let Some(key) = keys.find(&is) {
            return Ok(Some(key));
        }
    }
    Ok(None)
}

/// Resolves an `apiVersion` and `kind`, as in an owner reference, to a resource.
pub async fn of_kind(client: &Client, api_version: &str, kind: &str) -> Result<ResourceKey, Error> {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let is = |served: &Served| served.key.kind == kind && served.key.group == group;
    if let Some(known) = built_in().into_iter().find(is) {
        return Ok(known.key);
    }
    let found = get::<Resources>(client, format!("/apis/{group}/{version}")).await?;
    let missing =
        || Error::Configuration(format!("no matches for kind {kind:?} in version {api_version:?}"));
    kinds(group, version, found).find(is).map(|served| served.key).ok_or_else(missing)
}

fn kinds<'a>(
    group: &'a str,
    version: &'a str,
    found: Resources,
) -> impl Iterator<Item = Served> + use<'a> {
    found.resources.into_iter().filter(|resource| !resource.name.contains('/')).map(
        move |resource| {
            let key = ResourceKey {
                group: interned(group),
                version: interned(version),
                plural: interned(&resource.name),
                kind: interned(&resource.kind),
                namespaced: resource.namespaced,
            };
            Served { key, verbs: resource.verbs }
        },
    )
}

/// Maps NotFound to `None`.
fn ignore_not_found<T>(answer: Result<T, Error>) -> Result<Option<T>, Error> {
    match answer {
        Err(error) if error.is_not_found() => Ok(None),
        answer => answer.map(Some),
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
        let found: Vec<_> =
            kinds("example.com", "v1", serde_json::from_str(document).unwrap()).collect();
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].key.path("n", "a"), "/apis/example.com/v1/namespaces/n/foos/a");
        assert!(found[0].can("deletecollection") && !found[0].can("get"));
        let mut added = Added { served: found, ..Added::default() };
        assert_eq!((added.problem(), added.may_have(&added.served[0].key)), (None, false));
        added.failures.insert(
            "example.com/v1".into(),
            "the server is currently unable to handle the request".into(),
        );
        assert!(added.may_have(&added.served[0].key));
        assert_eq!(
            added.problem().unwrap(),
            "Discovery failed for some groups, 1 failing: unable to retrieve the complete list of \
             server APIs: example.com/v1: the server is currently unable to handle the request"
        );
    }
}
