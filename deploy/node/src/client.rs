//! API clients of the built-in components.
//!
//! The in-process transport skips TLS and HTTP framing; authorization and admission are the same as
//! over the network.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use kontiki_apiserver::{
    auth::{UserInfo, controllers},
    service::Handle,
};
use kontiki_client::{
    Client, Error,
    transport::{ControllerName, ResponseBody, Transport},
};

struct InProcess {
    server: Handle,
    /// The user of requests that name no controller.
    user: Arc<UserInfo>,
}

#[async_trait]
impl Transport for InProcess {
    async fn send(
        &self,
        request: http::Request<Bytes>,
    ) -> Result<http::Response<ResponseBody>, Error> {
        let user = match request.extensions().get::<ControllerName>().copied() {
            None => Arc::clone(&self.user),
            Some(ControllerName(name)) => {
                controllers::user(name).ok_or_else(|| Error::Transport {
                    method: request.method().to_string(),
                    path: request.uri().path().to_owned(),
                    message: format!("controller request denied: {name} has no role"),
                })?
            }
        };
        Ok(self.server.call(user, request).await)
    }
}

/// A component's `User-Agent`. Its first word is the default field manager and a metric label.
pub fn user_agent(component: &str) -> String {
    format!("{component}/{}", kontiki_api::version::GIT_VERSION)
}

/// A client of the API server in this process, as `user`.
pub fn in_process(server: &Handle, user: &str) -> Client {
    let transport = InProcess {
        server: server.clone(),
        user: UserInfo::authenticated(user, Vec::<String>::new()).into(),
    };
    Client::new(Arc::new(transport), &user_agent(user.trim_start_matches("system:")))
}

/// A client of the API server in this process, with all permissions.
pub fn in_process_admin(server: &Handle) -> Client {
    let user = UserInfo::authenticated("system:kontiki", vec!["system:masters".to_owned()]).into();
    Client::new(Arc::new(InProcess { server: server.clone(), user }), &user_agent("kontiki"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_controller_has_an_identity() {
        for name in kontiki_controllers::identity_names()
            .into_iter()
            .chain([kontiki_autoscaler::CONTROLLER])
        {
            assert!(
                controllers::user(name).is_some(),
                "add {name} to apiserver/src/auth/controllers/roles.txt"
            );
        }
        assert!(controllers::user("default").is_none());
    }
}
