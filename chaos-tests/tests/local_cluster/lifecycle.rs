//! `up`, `status`, `list` and `down`, and how they fail.

pub const TESTS: &[(&str, crate::Test)] = &[];
