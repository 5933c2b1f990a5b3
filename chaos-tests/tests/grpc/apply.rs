//! The commands that read manifests or change objects.

use crate::Test;

pub const TESTS: &[(&str, Test)] = &[];
