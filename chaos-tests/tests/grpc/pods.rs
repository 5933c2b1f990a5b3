//! The commands that work with pods and nodes.

use crate::Test;

pub const TESTS: &[(&str, Test)] = &[];
