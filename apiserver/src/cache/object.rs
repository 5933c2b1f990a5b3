//! A cached object: the bytes that clients receive, and the fields that selectors match.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicU32, Ordering},
};

use bytes::Bytes;
use jiff::Timestamp;
use kontiki_api::{
    custom::strategy::ServedVersion,
    object::{Encoded, Header, ObjectError, SectionName, Templates},
    protobuf::encode::{self as protobuf, Enveloped},
    registry::Resource,
    selector::{FieldSelector, LabelSelector},
    table::Row,
};
use parking_lot::Mutex;

use super::{
    conversions::ConversionCache, fields::FieldValues, policy_pod::PolicyPod,
    routing_node::RoutingNode,
};
use crate::encryption::{Encryption, TransformError};

/// A cache entry. There may be hundreds of thousands, so it avoids duplicating data held in its
/// bytes or its key.
#[derive(Debug)]
pub struct CachedObject {
    /// Key in the store.
    pub key: Arc<str>,
    /// The bytes sent to clients.
    pub encoded: Encoded,
    /// The metadata that selectors match.
    pub header: Header,
    pub fields: FieldValues,
    /// Revision of the object's last change.
    pub revision: i64,
    is_namespaced: bool,
    /// Serial number of a CRD version that serves the stored bytes unchanged; 0 if none is known.
    served_as_stored: AtomicU32,
    representations: OnceLock<Box<Representations>>,
}

/// Derived representations of an object, each computed on first use.
#[derive(Debug, Default)]
struct Representations {
    protobuf: OnceLock<Option<Enveloped>>,
    /// The protobuf `PartialObjectMetadata` message.
    partial: OnceLock<Option<Bytes>>,
    uid: OnceLock<Box<str>>,
    policy_pod: OnceLock<Option<Arc<PolicyPod>>>,
    routing_node: OnceLock<Box<RoutingNode>>,
    /// The most recently rendered table row.
    row: Mutex<Option<Arc<Row>>>,
    versions: ConversionCache,
}

impl CachedObject {
    fn new(
        key: Arc<str>,
        is_namespaced: bool,
        encoded: Encoded,
        header: Header,
        fields: FieldValues,
    ) -> Self {
        let revision = encoded.resource_version();
        let served_as_stored = AtomicU32::new(0);
        Self {
            key,
            encoded,
            header,
            fields,
            revision,
            is_namespaced,
            served_as_stored,
            representations: OnceLock::new(),
        }
    }

    /// The last segment of the key.
    #[must_use]
    pub fn name(&self) -> &str {
        self.key.rsplit('/').next().unwrap_or_default()
    }

    /// The key segment before the name; empty for cluster-scoped kinds.
    #[must_use]
    pub fn namespace(&self) -> &str {
        if self.is_namespaced { self.key.rsplit('/').nth(1).unwrap_or_default() } else { "" }
    }

    fn representations(&self) -> &Representations {
        self.representations.get_or_init(Box::default)
    }

    /// The object's UID, memoized because every create reads the UID of its namespace.
    #[must_use]
    pub fn uid(&self) -> &str {
        self.representations().uid.get_or_init(|| self.encoded.uid().into())
    }

    /// The protobuf encoding in the storage version, `resource`. `None` if the kind has no protobuf
    /// schema.
    #[must_use]
    pub fn protobuf(&self, resource: &Resource) -> Option<&Enveloped> {
        self.representations().protobuf.get_or_init(|| resource.protobuf(&self.encoded)).as_ref()
    }

    /// The object as a protobuf `PartialObjectMetadata` message.
    #[must_use]
    pub fn partial_message(&self) -> Option<Bytes> {
        self.representations()
            .partial
            .get_or_init(|| protobuf::partial_message(&self.encoded.metadata()))
            .clone()
    }

    /// The projection of a pod for NetworkPolicies, shared by all nodes that receive it.
    #[must_use]
    pub fn policy_pod(&self) -> Option<&Arc<PolicyPod>> {
        self.representations()
            .policy_pod
            .get_or_init(|| PolicyPod::project(self).map(Arc::new))
            .as_ref()
    }

    /// The `routing` view of a Node, shared by all agents that receive it.
    #[must_use]
    pub fn routing_node(&self) -> &RoutingNode {
        self.representations().routing_node.get_or_init(|| Box::new(RoutingNode::project(self)))
    }

    /// The object's table row, cached until it becomes stale.
    #[must_use]
    pub fn row(&self, resource: &Resource, now: Timestamp) -> Arc<Row> {
        let mut cached_row = self.representations().row.lock();
        cached_row.take_if(|row| !row.is_valid(resource, now));
        Arc::clone(
            cached_row.get_or_insert_with(|| Arc::new(Row::new(resource, &self.encoded, now))),
        )
    }

    /// Cached conversions to the CRD versions whose result differs from the stored object.
    #[must_use]
    pub fn versions(&self) -> &ConversionCache {
        &self.representations().versions
    }

    /// The object in a served version, if the conversion is cached or known to be unnecessary.
    #[must_use]
    pub fn cached_conversion(self: &Arc<Self>, served: &ServedVersion) -> Option<Arc<Self>> {
        if self.is_served_as_stored(served) {
            Some(Arc::clone(self))
        } else {
            self.representations.get()?.versions.get(served)
        }
    }

    /// Whether serving the object in this version is known to need no pruning, defaulting or
    /// conversion.
    #[must_use]
    pub fn is_served_as_stored(&self, served: &ServedVersion) -> bool {
        self.served_as_stored.load(Ordering::Relaxed) == served.version().serial
    }

    /// Records that this version serves the stored bytes unchanged. This is the common case, so it
    /// does not allocate.
    pub fn set_served_as_stored(&self, served: &ServedVersion) {
        self.served_as_stored.store(served.version().serial, Ordering::Relaxed);
    }

    /// A copy with different bytes, representing the object in another API version.
    #[must_use]
    pub fn with_encoded(&self, encoded: Encoded) -> Self {
        Self::new(
            Arc::clone(&self.key),
            self.is_namespaced,
            encoded,
            self.header.clone(),
            self.fields.clone(),
        )
    }

    /// The value of a selectable field; `None` if the kind has no such field.
    #[must_use]
    pub fn field(&self, resource: &Resource, path: &str) -> Option<&str> {
        let position = resource
            .stored()
            .strategy
            .selectable_fields()
            .iter()
            .position(|field| *field == path)?;
        self.fields.get(position)
    }

    /// Matches a custom object against both selectors. Its selectable fields change with its CRD,
    /// so they are extracted on demand.
    fn custom_matches_selectors(
        &self,
        served: &ServedVersion,
        labels: &LabelSelector,
        fields: &FieldSelector,
    ) -> bool {
        if !labels.matches(&self.header.labels) {
            return false;
        }
        let object = self.encoded.value_without_owners();
        let values: Vec<(&str, String)> = fields
            .terms
            .iter()
            .map(|term| {
                let value = match term.path.as_str() {
                    "metadata.name" => self.name().to_owned(),
                    "metadata.namespace" => self.namespace().to_owned(),
                    path => served.selectable_value(&object, path).unwrap_or_default(),
                };
                (term.path.as_str(), value)
            })
            .collect();
        fields.matches(|path| {
            values.iter().find(|(field, _)| *field == path).map_or("", |(_, value)| value.as_str())
        })
    }

    /// Whether the object matches both selectors.
    #[must_use]
    pub fn matches_selectors(
        &self,
        resource: &Resource,
        labels: &LabelSelector,
        fields: &FieldSelector,
    ) -> bool {
        if let Some(served) = resource.strategy.custom().filter(|_| fields.needs_object_fields()) {
            return self.custom_matches_selectors(&served, labels, fields);
        }
        let value_of = |path: &str| match path {
            "metadata.name" => self.name(),
            "metadata.namespace" => self.namespace(),
            other => self.field(resource, other).unwrap_or_default(),
        };
        labels.matches(&self.header.labels) && fields.matches(value_of)
    }
}

/// A stored value that cannot become a cache entry.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error(transparent)]
    Decrypt(#[from] TransformError),
    #[error(transparent)]
    Malformed(#[from] ObjectError),
}

/// Decodes stored bytes into a cache entry.
///
/// # Errors
/// The bytes cannot be decrypted or decoded. Callers must not treat the object as deleted, or its
/// dependents would be garbage collected.
pub fn decode_object(
    encryption: &Encryption,
    resource: &Resource,
    key: &str,
    stored: &Bytes,
    revision: i64,
) -> Result<CachedObject, DecodeError> {
    decode_shared(encryption, resource, key, stored, revision, None, None)
}

/// Like [`decode_object`]. Splits the object if there are `templates`, and reuses what is unchanged
/// in its `previous` version.
pub(super) fn decode_shared(
    encryption: &Encryption,
    resource: &Resource,
    key: &str,
    stored: &Bytes,
    revision: i64,
    templates: Option<&Mutex<Templates>>,
    previous: Option<&CachedObject>,
) -> Result<CachedObject, DecodeError> {
    let decrypted = encryption.decrypt(resource, key, stored)?;
    let unsplit = Encoded::from_stored(&decrypted.value, revision)?;
    let split = templates.and_then(|templates| {
        unsplit.split(&mut templates.lock(), previous.map(|previous| &previous.encoded))
    });
    let encoded = split.unwrap_or(unsplit);
    let strategy = resource.strategy;
    let same_spec =
        previous.filter(|previous| encoded.shares(&previous.encoded, SectionName::Spec));
    let json = match same_spec {
        Some(_) => encoded.json_of(&[SectionName::Metadata, SectionName::Status]),
        None => encoded.json_of(&[SectionName::Metadata, SectionName::Spec, SectionName::Status]),
    };
    let (header, parts) = Header::decode(&json, strategy.selector_paths())?;
    let values =
        strategy.selectable_fields().iter().enumerate().map(|(position, path)| match same_spec {
            Some(previous) if path.starts_with("spec.") => {
                previous.fields.get(position).unwrap_or_default().to_owned()
            }
            _ => strategy.field_value(&parts, path),
        });
    let fields = FieldValues::new(&values.collect::<Vec<_>>());
    // The indexes keep the key of the first version.
    let key = previous.map_or_else(|| Arc::from(key), |previous| Arc::clone(&previous.key));
    let object = CachedObject::new(key, resource.key.namespaced, encoded, header, fields);
    if let Some(previous) = previous
        && let Some(projection) =
            previous.representations.get().and_then(|forms| forms.policy_pod.get())
        && PolicyPod::is_unchanged(&object.encoded, &previous.encoded)
    {
        object.representations().policy_pod.get_or_init(|| projection.clone());
    }
    Ok(object)
}
