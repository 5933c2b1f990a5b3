//! Groups of kube-apiserver flags that `kontiki server` and `kontiki apiserver` share.

pub mod admission;
pub mod authorization;
pub mod general;
pub mod oidc;
pub mod webhooks;
