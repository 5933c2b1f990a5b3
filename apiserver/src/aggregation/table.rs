//! A snapshot of the aggregated group versions and their backends.

use std::{collections::HashMap, sync::Arc};

use kontiki_api::registry::priority::Priority;
use parking_lot::RwLock;
use rustls::ClientConfig;
use serde_json::Value;

use crate::{
    outbound::{ConfigError, Connections, Target},
    proxy::passthrough::RequestBody,
};

/// A group version that is not kept in the store.
#[derive(Clone, Debug)]
pub struct Extension {
    pub group: String,
    pub version: String,
    /// Sort order in discovery.
    pub priority: Priority,
    pub backend: Backend,
    /// Cached discovery and OpenAPI documents.
    pub documents: Arc<Documents>,
}

impl Extension {
    /// Whether its discovery document lists the resource.
    #[must_use]
    pub fn has_resource(&self, plural: &str) -> bool {
        let resources = self.documents.resources.as_ref().and_then(Value::as_array);
        resources.into_iter().flatten().any(|resource| resource["resource"] == plural)
    }

    /// `apis/GROUP/VERSION`, without a leading slash.
    #[must_use]
    pub fn path(&self) -> String {
        format!("apis/{}/{}", self.group, self.version)
    }
}

/// The backend that serves a group version.
#[derive(Clone, Debug)]
pub enum Backend {
    /// An aggregated API server.
    Remote(Arc<Remote>),
    /// The built-in resource metrics API, served from kubelet metrics.
    Metrics,
}

/// An aggregated API server behind a Service.
#[derive(Debug)]
pub struct Remote {
    pub target: Target,
    /// The TLS client configuration, or the error from building it.
    pub tls: Result<Arc<ClientConfig>, ConfigError>,
    /// Whether the APIService is `Available` and this server has reached it.
    pub is_available: bool,
}

/// Discovery and OpenAPI documents of one aggregated group version.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Documents {
    /// Resources in aggregated discovery format; `None` until first fetched.
    pub resources: Option<Value>,
    /// Whether the last probe fetched `resources` successfully.
    pub is_current: bool,
    /// The paths and definitions that the group version contributes to OpenAPI v2.
    pub openapi_v2: Option<Value>,
    /// URL of the OpenAPI v3 document, from the backend's index. Its query string changes with the
    /// content.
    pub openapi_v3: Option<String>,
}

/// An immutable snapshot of the aggregated group versions.
#[derive(Debug, Default)]
pub struct Table {
    pub extensions: Vec<Extension>,
    by_path: HashMap<(String, String), usize>,
}

impl Table {
    #[must_use]
    pub fn new(extensions: Vec<Extension>) -> Self {
        let path = |(index, extension): (usize, &Extension)| {
            ((extension.group.clone(), extension.version.clone()), index)
        };
        let by_path = extensions.iter().enumerate().map(path).collect();
        Self { extensions, by_path }
    }

    /// Looks up a group version; `None` if it is not aggregated.
    #[must_use]
    pub fn find(&self, group: &str, version: &str) -> Option<&Extension> {
        // Fast path: most requests are for built-in groups.
        if self.extensions.iter().all(|extension| extension.group != group) {
            return None;
        }
        self.by_path
            .get(&(group.to_owned(), version.to_owned()))
            .and_then(|index| self.extensions.get(*index))
    }

    /// Whether `other` yields the same discovery and OpenAPI documents. The table is rebuilt after
    /// every probe, even without changes.
    #[must_use]
    pub fn has_same_documents(&self, other: &Self) -> bool {
        let is_same = |(left, other): (&Extension, &Extension)| {
            let is_built_in = |extension: &Extension| matches!(extension.backend, Backend::Metrics);
            (&left.group, &left.version, left.priority, is_built_in(left))
                == (&other.group, &other.version, other.priority, is_built_in(other))
                && (is_built_in(left) || Arc::ptr_eq(&left.documents, &other.documents))
        };
        self.extensions.len() == other.extensions.len()
            && self.extensions.iter().zip(&other.extensions).all(is_same)
    }

    /// Looks up the aggregated group version of a resource or discovery path.
    #[must_use]
    pub fn find_by_path(&self, path: &str) -> Option<&Extension> {
        let mut parts = path.split('/').filter(|part| !part.is_empty());
        if parts.next()? != "apis" {
            return None;
        }
        self.find(parts.next()?, parts.next()?)
    }
}

/// Holds the current [`Table`].
#[derive(Debug, Default)]
pub struct Aggregator {
    table: RwLock<Arc<Table>>,
    /// Connection pool for aggregated API servers.
    pub(super) connections: Arc<Connections<RequestBody>>,
}

impl Aggregator {
    #[must_use]
    pub fn new(table: Table) -> Self {
        Self { table: RwLock::new(Arc::new(table)), connections: Arc::default() }
    }

    /// Returns the current snapshot.
    #[must_use]
    pub fn table(&self) -> Arc<Table> {
        Arc::clone(&self.table.read())
    }

    pub(super) fn set(&self, table: Table) {
        *self.table.write() = Arc::new(table);
    }
}
