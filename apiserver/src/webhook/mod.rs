//! Admission webhooks: external servers that are called before an object is stored.
//!
//! Takes a request and the cached webhook configurations. Returns the object as mutated by the
//! webhooks, or a rejection with kube-apiserver's message. `matching` selects the webhooks,
//! `review` builds the request and `dispatch` sends it.
//! <https://kubernetes.io/docs/reference/access-authn-authz/extensible-admission-controllers/>

mod annotations;
pub mod authorizer;
pub mod conditions;
mod dispatch;
pub mod matching;
mod prefilter;
mod review;
#[cfg(test)]
mod tests;

pub use dispatch::{
    MutatingAdmissionWebhook, ValidatingAdmissionWebhook, convert_from_version, convert_to_version,
    preserve_type_meta,
};
pub use matching::namespace_of;
pub use prefilter::Prefilter;
