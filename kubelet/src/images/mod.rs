//! Images on the node: records of what is there, and layers unpacked once and shared by all containers.
//!
//! In: manifests and layers from registries ([`pull`]) or archives. Out: the configuration of an image and
//! the folders of its layers, lowest first. Everything lies in one folder: `images/<id>.json`,
//! `layers/<digest>/`, and in `downloads/` a folder for each process that is at work. The stores of a local cluster keep their layers
//! in one shared directory ([`pool`]).
//! Invariant: a record is written only after all its layers are on disk, so that an image is there whole or
//! not at all, whatever happens ([`arrival`]).

pub mod access;
mod archive;
mod arrival;
pub mod collect;
mod config;
mod digest;
mod fit;
mod import;
mod keyring;
mod layer;
mod layout;
pub mod name;
mod packed;
mod pax;
mod pool;
pub mod providers;
mod pull;
pub mod registries;
mod registry;
mod store;
#[cfg(test)]
mod testing;
pub(crate) mod tree;
pub mod verification;
mod workshop;
mod zstd;

pub use self::config::ImageConfig;
pub use self::import::{Import, Imported, Progress, Source};
pub use self::keyring::fits;
pub use self::pull::{Found, PULLS_AT_ONCE, Puller};
pub use self::store::{ImageRecord, ImageStore};
