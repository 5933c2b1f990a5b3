//! `kontiki get` and the other commands that print objects.

use crate::Test;

pub const TESTS: &[(&str, Test)] = &[];
