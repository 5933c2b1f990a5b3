//! Consistency checkers shared by the store's simulation and by the tests of real processes.
//!
//! Client requests ([`calls`]) and responses, converted to and from etcd's messages ([`wire`]), are
//! recorded in a [`history`]. [`check`] describes any violation. The crate does not depend on the
//! store's internals and is not part of any released binary.

pub mod calls;
pub mod check;
pub mod history;
pub mod trace;
pub mod wire;
