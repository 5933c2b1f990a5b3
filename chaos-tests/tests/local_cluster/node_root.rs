//! The nodes' own file systems.

pub const TESTS: &[(&str, crate::Test)] = &[];
