//! Automatic rollback, request bodies and container statuses.

pub const TESTS: &[(&str, crate::Test)] = &[];
