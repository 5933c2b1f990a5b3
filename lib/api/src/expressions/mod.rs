//! CEL expressions over a request: their compilation, and type checking against the kinds in the
//! registry.

mod declare;
pub mod typecheck;

pub use crate::cel::*;
