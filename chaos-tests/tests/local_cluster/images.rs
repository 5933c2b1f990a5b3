//! Image archives, image configuration and shared layers.

pub const TESTS: &[(&str, crate::Test)] = &[];
