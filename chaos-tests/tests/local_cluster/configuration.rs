//! The files and flags that configure `kontiki up`.

pub const TESTS: &[(&str, crate::Test)] = &[];
