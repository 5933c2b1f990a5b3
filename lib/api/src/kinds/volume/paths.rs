//! Validation of paths that must not escape their base directory, and of file modes.

use crate::check::{At, Errors};

/// Only permission bits are allowed.
const MODE_MAX: i64 = 0o777;

/// Rejects `..` components.
pub fn check_no_backsteps(path: &At<'_>, errors: &mut Errors) {
    if path.text().split('/').any(|segment| segment == "..") {
        path.invalid("must not contain '..'", errors);
    }
}

/// Requires a relative path without `..` components.
pub fn check_relative(path: &At<'_>, errors: &mut Errors) {
    if path.text().starts_with('/') {
        path.invalid("must be a relative path", errors);
    }
    check_no_backsteps(path, errors);
}

/// Like `check_relative`, and also rejects a `..` prefix, which the kubelet reserves for its own
/// files in the volume.
pub fn check_not_reserved(path: &At<'_>, errors: &mut Errors) {
    check_relative(path, errors);
    if path.text().starts_with("..") && !path.text().starts_with("../") {
        path.invalid("must not start with '..'", errors);
    }
}

/// Validates a file mode, if it is set.
pub fn check_mode(mode: &At<'_>, errors: &mut Errors) {
    if mode.number().is_some_and(|number| !(0..=MODE_MAX).contains(&number)) {
        mode.invalid("must be a number between 0 and 0777 (octal), both inclusive", errors);
    }
}
