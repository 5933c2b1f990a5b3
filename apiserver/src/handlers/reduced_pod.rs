//! A pod that is decoded only as far as a status write or a binding needs it. The other sections
//! are copied as bytes.

use std::collections::BTreeMap;

use bytes::Bytes;
use kontiki_api::{
    object::{Encoded, Parts, Section, SectionName, Templates, checked_stored_bytes_with},
    status::Status,
};
use serde_json::{
    Value,
    value::{RawValue, to_raw_value},
};

/// The fields of the spec that status validation, `NodeRestriction` and binding read.
const SPEC_FIELDS: Parts<'static> =
    Parts::Only(&[&["nodeName", "resourceClaims", "schedulingGates"]]);

/// The JSON of the sections that a reduced pod leaves out.
pub(super) struct OmittedSections {
    spec: Vec<u8>,
    managed_fields: Option<Vec<u8>>,
}

/// Decodes the `written` sections and [`SPEC_FIELDS`]. `None` if the pod has no spec or cannot be
/// split.
pub(super) fn reduce(pod: &Encoded, written: &[SectionName]) -> Option<(Value, OmittedSections)> {
    // A pod is whole if it was read from the store, as after a conflict.
    let pod = if pod.section(SectionName::Spec).is_some() {
        pod.clone()
    } else {
        pod.split(&mut Templates::default(), None)?
    };
    let spec = pod.section(SectionName::Spec)?.json();
    let mut reduced: Value =
        serde_json::from_str(str::from_utf8(&pod.json_of(written)).ok()?).ok()?;
    reduced["spec"] = SPEC_FIELDS.decode(&spec).ok()?;
    let managed_fields = pod
        .section(SectionName::ManagedFields)
        .filter(|_| !written.contains(&SectionName::ManagedFields));
    Some((reduced, OmittedSections { spec, managed_fields: managed_fields.map(Section::json) }))
}

impl OmittedSections {
    pub fn set_node_name(&mut self, name: &Value) -> serde_json::Result<()> {
        let name = to_raw_value(name)?;
        let spec = std::mem::take(&mut self.spec);
        let mut fields: BTreeMap<String, &RawValue> = serde_json::from_slice(&spec)?;
        fields.insert("nodeName".to_owned(), &name);
        self.spec = serde_json::to_vec(&fields)?;
        Ok(())
    }

    /// The stored bytes of the whole pod.
    pub fn join(&self, reduced: &Value) -> Result<Bytes, Status> {
        let mut encoded = vec![("spec", self.spec.as_slice())];
        encoded.extend(self.managed_fields.as_deref().map(|json| ("managedFields", json)));
        checked_stored_bytes_with(reduced, &encoded)
    }
}
