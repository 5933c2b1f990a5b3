//! Pulls through `registries.yaml`.

pub const TESTS: &[(&str, crate::Test)] = &[];
