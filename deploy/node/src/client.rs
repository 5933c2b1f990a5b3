//! API clients of the built-in components.
//!
//! The in-process transport skips TLS and HTTP framing; authorization and admission are the same as over the network.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use kontiki_apiserver::{auth::UserInfo, service::Handle};
use kontiki_client::{
    Client, Error,
    transport::{ResponseBody, Transport},
};

struct InProcess {
    server: Handle,
    user: Arc<UserInfo>,
}

#[async_trait]
impl Transport for InProcess {
    async fn send(&self, request: http::Request<Bytes>) -> Result<http::Response<ResponseBody>, Error> {
        Ok(self.server.call(Arc::clone(&self.user), request).await)
    }
}

/// A component's `User-Agent`. Its first word is the default field manager and a metric label.
pub fn user_agent(component: &str) -> String {
    format!("{component}/{}", kontiki_api::version::GIT_VERSION)
}

/// A client of the API server in this process, as `user`.
pub fn in_process(server: &Handle, user: &str) -> Client {
    let transport = InProcess { server: server.clone(), user: UserInfo::authenticated(user, Vec::<String>::new()).into() };
    Client::new(Arc::new(transport), &user_agent(user.trim_start_matches("system:")))
}

/// A client of the API server in this process, with all permissions.
pub fn in_process_admin(server: &Handle) -> Client {
    let user = UserInfo::authenticated("system:kontiki", vec!["system:masters".to_owned()]).into();
    Client::new(Arc::new(InProcess { server: server.clone(), user }), &user_agent("kontiki"))
}
