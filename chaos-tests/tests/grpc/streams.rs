//! Logs, exec, attach and port forwarding over gRPC.

use crate::Test;

pub const TESTS: &[(&str, Test)] = &[];
