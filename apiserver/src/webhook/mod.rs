//! Admission webhooks: servers of others that are asked before an object is stored.
//!
//! In: the configurations as the cache has them, a request. Out: the object as the webhooks changed it, or a refusal in
//! kube-apiserver's words. `matching` says who is asked and `review` what; `dispatch` calls.
//! <https://kubernetes.io/docs/reference/access-authn-authz/extensible-admission-controllers/>

mod annotations;
pub mod authorizer;
mod concerns;
pub mod conditions;
mod dispatch;
pub mod matching;
mod review;
#[cfg(test)]
mod tests;

pub use concerns::Concerns;
pub use dispatch::{MutatingAdmissionWebhook, ValidatingAdmissionWebhook, from_version, in_version, keep_kind};
pub use matching::namespace_of;
