//! The objects and patches of a node that runs nothing, for the scale test and
//! `kontiki up --simulate-nodes`. Does no I/O.
//!
//! Times are RFC 3339 text.

pub mod node;
pub mod pod;
