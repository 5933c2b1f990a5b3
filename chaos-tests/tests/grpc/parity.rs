//! The same requests over REST and gRPC.

use crate::Test;

pub const TESTS: &[(&str, Test)] = &[];
