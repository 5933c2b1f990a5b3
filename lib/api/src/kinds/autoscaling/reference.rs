//! Validation of references to scale targets and to the objects that metrics describe.

use crate::{
    check::{At, Errors},
    names,
};

/// Validates a `CrossVersionObjectReference`.
pub(super) fn check(reference: &At<'_>, errors: &mut Errors) {
    check_names(reference, errors);
    check_version(reference, errors);
}

pub(super) fn check_names(reference: &At<'_>, errors: &mut Errors) {
    reference.get("kind").require_valid_name(names::path_segment, errors);
    reference.get("name").require_valid_name(names::path_segment, errors);
}

pub(super) fn check_version(reference: &At<'_>, errors: &mut Errors) {
    let version = reference.get("apiVersion");
    if version.text().matches('/').count() > 1 {
        version.invalid(format!("unexpected GroupVersion string: {}", version.text()), errors);
    }
}
