//! Objects as bytes and as values.
//!
//! From decoded objects (`serde_json::Value`) and stored bytes, this module produces canonical
//! bytes for the store, [`Encoded`] bytes that GET, LIST and WATCH send unchanged, and a small
//! decoded [`Header`] for selectors. It also has the validation and preparation that all kinds
//! share.
//!
//! Invariant: canonical bytes begin with kind, apiVersion and metadata and contain no resource
//! version. The resource version is the store's revision and is spliced in when an object is read
//! from the store.

mod chunk;
mod conditions;
mod depth;
mod encoded;
mod generate;
mod handoff;
mod header;
pub mod meta;
mod parts;
mod prepare;
mod projections;
mod sections;
mod split;
mod validate;

pub use crate::pointer::{Pointer, field, items, items_mut, restore_field, text};
pub use chunk::{Chunk, ChunkIdentity, list_chunks};
pub use conditions::{condition, set_condition};
pub use encoded::{
    Encoded, ObjectError, checked_stored_bytes, checked_stored_bytes_with, has_api_version,
    stored_bytes,
};
pub use generate::generate_name;
pub use handoff::{Handoff, SharedObject};
pub use header::{Header, Labels};
pub(crate) use parts::Name;
pub use parts::Parts;
pub use prepare::{
    before_create, before_update, clear_system_fields, dedup_owner_references, update_generation,
};
pub use projections::{Identity, Metadata};
pub use sections::{Section, SectionName};
pub use split::Templates;
pub(crate) use validate::{STANDARD_FINALIZERS, annotations_fit};
pub use validate::{
    validate_generate_name, validate_maps, validate_object_meta, validate_object_meta_update,
};
