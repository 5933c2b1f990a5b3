//! Validation of paths that must not escape their base directory, and of file modes.

use crate::kinds::{check::At, kind::Errors};

/// Highest file mode: all bits of three octal digits.
const MODE_MAX: i64 = 0o777;

/// No step leads back.
pub fn no_back_steps(path: &At<'_>, errors: &mut Errors) {
    if path.text().split('/').any(|step| step == "..") {
        path.invalid("must not contain '..'", errors);
    }
}

/// A path that stays below where it begins.
pub fn relative(path: &At<'_>, errors: &mut Errors) {
    if path.text().starts_with('/') {
        path.invalid("must be a relative path", errors);
    }
    no_back_steps(path, errors);
}

/// A file of a volume that the kubelet fills: names that begin with two dots are its own.
pub fn not_reserved(path: &At<'_>, errors: &mut Errors) {
    relative(path, errors);
    if path.text().starts_with("..") && !path.text().starts_with("../") {
        path.invalid("must not start with '..'", errors);
    }
}

/// A file's mode, if it is there.
pub fn mode(mode: &At<'_>, errors: &mut Errors) {
    if mode.number().is_some_and(|number| !(0..=MODE_MAX).contains(&number)) {
        mode.invalid("must be a number between 0 and 0777 (octal), both inclusive", errors);
    }
}
