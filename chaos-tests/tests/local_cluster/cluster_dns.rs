//! The cluster DNS's ConfigMap, and LoadBalancer addresses from pods.

pub const TESTS: &[(&str, crate::Test)] = &[];
