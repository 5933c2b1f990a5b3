//! The Rust client, the Python package and grpcurl.

use crate::Test;

pub const TESTS: &[(&str, Test)] = &[];
