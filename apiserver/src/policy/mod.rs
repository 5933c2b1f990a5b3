//! Admission policies: CEL rules that the server evaluates in process.
//!
//! Takes a request and the cached policies and bindings. Returns the object as mutated by the
//! policies, or a rejection with kube-apiserver's message. `select` finds the policies that apply
//! and `expression` evaluates them; neither has side effects.
//! <https://kubernetes.io/docs/reference/access-authn-authz/validating-admission-policy/>

mod annotations;
mod expression;
mod mutating;
mod select;
pub mod status;
#[cfg(test)]
mod tests;
mod validating;

pub use mutating::MutatingAdmissionPolicy;
pub use validating::ValidatingAdmissionPolicy;
