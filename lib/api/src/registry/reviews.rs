//! Review resources: a create request gets a response, and nothing is stored.

use crate::resources::ResourceKey;

const fn review(
    group: &'static str,
    plural: &'static str,
    kind: &'static str,
    namespaced: bool,
) -> ResourceKey {
    ResourceKey { group, version: "v1", plural, kind, namespaced }
}

const AUTHENTICATION: &str = "authentication.k8s.io";
const AUTHORIZATION: &str = "authorization.k8s.io";

/// Returns the caller's identity.
pub const SELF_SUBJECT_REVIEWS: ResourceKey =
    review(AUTHENTICATION, "selfsubjectreviews", "SelfSubjectReview", false);
/// Authenticates a token.
pub const TOKEN_REVIEWS: ResourceKey = review(AUTHENTICATION, "tokenreviews", "TokenReview", false);
/// Checks whether a subject may perform an action in a namespace.
pub const LOCAL_SUBJECT_ACCESS_REVIEWS: ResourceKey =
    review(AUTHORIZATION, "localsubjectaccessreviews", "LocalSubjectAccessReview", true);
/// Checks whether the caller may perform an action.
pub const SELF_SUBJECT_ACCESS_REVIEWS: ResourceKey =
    review(AUTHORIZATION, "selfsubjectaccessreviews", "SelfSubjectAccessReview", false);
/// Lists the caller's permissions in a namespace.
pub const SELF_SUBJECT_RULES_REVIEWS: ResourceKey =
    review(AUTHORIZATION, "selfsubjectrulesreviews", "SelfSubjectRulesReview", false);
/// Binds a pod to a node. The legacy form of `pods/binding`.
pub const BINDINGS: ResourceKey = review("", "bindings", "Binding", true);
/// Checks whether a subject may perform an action.
pub const SUBJECT_ACCESS_REVIEWS: ResourceKey =
    review(AUTHORIZATION, "subjectaccessreviews", "SubjectAccessReview", false);
