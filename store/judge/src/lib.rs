//! One judge for the store's simulation and for its real processes.
//!
//! In: what clients asked ([`calls`]) and were told, in etcd's messages ([`wire`]), kept as a [`history`]. Out: a sentence about
//! what is wrong ([`check`]). It knows nothing of the store's inside, and no program that is released has it.

pub mod calls;
pub mod check;
pub mod history;
pub mod trace;
pub mod wire;
