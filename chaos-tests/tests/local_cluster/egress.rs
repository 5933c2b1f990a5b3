//! What pods and image pulls reach outside the cluster.

pub const TESTS: &[(&str, crate::Test)] = &[];
