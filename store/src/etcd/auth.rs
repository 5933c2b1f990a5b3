//! The Auth service: users, roles, permissions and tokens.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use kontiki_proto::authpb::{self, permission::Type};
use kontiki_proto::etcdserverpb as pb;
use kontiki_proto::kontiki::store::v1 as wire_pb;
use tonic::{Request, Response, Status};
use wire_pb::auth_change::Change;

use super::{Credentials, Services};
use crate::auth::{Auth, Caller, ROOT};
use crate::error::Error;
use crate::kv::Kv;

#[tonic::async_trait]
impl pb::auth_server::Auth for Services {
    async fn auth_enable(
        &self,
        request: Request<pb::AuthEnableRequest>,
    ) -> Result<Response<pb::AuthEnableResponse>, Status> {
        let header = self.apply_change(request, Change::Enable).await?;
        Ok(Response::new(pb::AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        request: Request<pb::AuthDisableRequest>,
    ) -> Result<Response<pb::AuthDisableResponse>, Status> {
        let header = self.apply_change(request, Change::Disable).await?;
        Ok(Response::new(pb::AuthDisableResponse { header }))
    }

    async fn user_delete(
        &self,
        request: Request<pb::AuthUserDeleteRequest>,
    ) -> Result<Response<pb::AuthUserDeleteResponse>, Status> {
        let header = self.apply_change(request, Change::UserDelete).await?;
        Ok(Response::new(pb::AuthUserDeleteResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: Request<pb::AuthUserGrantRoleRequest>,
    ) -> Result<Response<pb::AuthUserGrantRoleResponse>, Status> {
        let header = self.apply_change(request, Change::UserGrantRole).await?;
        Ok(Response::new(pb::AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<pb::AuthUserRevokeRoleRequest>,
    ) -> Result<Response<pb::AuthUserRevokeRoleResponse>, Status> {
        let header = self.apply_change(request, Change::UserRevokeRole).await?;
        Ok(Response::new(pb::AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(
        &self,
        request: Request<pb::AuthRoleAddRequest>,
    ) -> Result<Response<pb::AuthRoleAddResponse>, Status> {
        let header = self.apply_change(request, Change::RoleAdd).await?;
        Ok(Response::new(pb::AuthRoleAddResponse { header }))
    }

    async fn role_delete(
        &self,
        request: Request<pb::AuthRoleDeleteRequest>,
    ) -> Result<Response<pb::AuthRoleDeleteResponse>, Status> {
        let header = self.apply_change(request, Change::RoleDelete).await?;
        Ok(Response::new(pb::AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<pb::AuthRoleGrantPermissionRequest>,
    ) -> Result<Response<pb::AuthRoleGrantPermissionResponse>, Status> {
        let header = self.apply_change(request, Change::RoleGrant).await?;
        Ok(Response::new(pb::AuthRoleGrantPermissionResponse { header }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<pb::AuthRoleRevokePermissionRequest>,
    ) -> Result<Response<pb::AuthRoleRevokePermissionResponse>, Status> {
        let header = self.apply_change(request, Change::RoleRevoke).await?;
        Ok(Response::new(pb::AuthRoleRevokePermissionResponse { header }))
    }

    async fn auth_status(
        &self,
        request: Request<pb::AuthStatusRequest>,
    ) -> Result<Response<pb::AuthStatusResponse>, Status> {
        let (caller, auth) = self.linearizable_auth(Credentials::from_request(&request)).await?;
        auth.check_admin(&caller)?;
        Ok(Response::new(pb::AuthStatusResponse {
            header: self.header(),
            enabled: auth.enabled,
            auth_revision: auth.revision,
        }))
    }

    async fn authenticate(
        &self,
        request: Request<pb::AuthenticateRequest>,
    ) -> Result<Response<pb::AuthenticateResponse>, Status> {
        let request = request.into_inner();
        let state = &self.handle.core.state;
        loop {
            // Linearizable read, to see changes just made through another member.
            self.handle.read_index().await?;
            let auth = self.auth();
            let hash = auth.password_hash(&request.name)?.to_owned();
            let password = request.password.clone();
            let verified = blocking(move || bcrypt::verify(password, &hash)).await?;
            if !verified.unwrap_or(false) {
                return Err(Error::AuthFailed.into());
            }
            let index = *state.applied_index().borrow();
            let token =
                state.tokens().issue(&request.name, auth.revision, index, unix_seconds())?;
            if state.tokens().needs_replication() {
                // Replicate the token before the client can present it to any member.
                let change =
                    wire_pb::AuthToken { user: request.name.clone(), token: token.clone() };
                self.handle
                    .on_behalf_of(Caller::Trusted)
                    .auth_change(Change::Token(change))
                    .await?;
            }
            // Retry if auth changed meanwhile: otherwise a token obtained with an old password
            // could outlive the password change.
            if self.auth().revision == auth.revision {
                return Ok(Response::new(pb::AuthenticateResponse {
                    header: self.header(),
                    token,
                }));
            }
        }
    }

    async fn user_add(
        &self,
        request: Request<pb::AuthUserAddRequest>,
    ) -> Result<Response<pb::AuthUserAddResponse>, Status> {
        let handle = self.handle_for(&request).await?;
        let mut request = request.into_inner();
        let password = std::mem::take(&mut request.password);
        let no_password = request.options.is_some_and(|options| options.no_password);
        request.hashed_password =
            if no_password { String::new() } else { self.hash(password).await? };
        let header = handle.auth_change(Change::UserAdd(request)).await?;
        Ok(Response::new(pb::AuthUserAddResponse { header: Some(header) }))
    }

    async fn user_change_password(
        &self,
        request: Request<pb::AuthUserChangePasswordRequest>,
    ) -> Result<Response<pb::AuthUserChangePasswordResponse>, Status> {
        let handle = self.handle_for(&request).await?;
        let mut request = request.into_inner();
        let password = std::mem::take(&mut request.password);
        // Unlike in `user_add`, an empty password means that the client-supplied hash is used. If
        // the hash is empty too, password login is disabled.
        request.hashed_password = if password.is_empty() {
            decode_password_hash(&request.hashed_password)?
        } else {
            self.hash(password).await?
        };
        let header = handle.auth_change(Change::UserChangePassword(request)).await?;
        Ok(Response::new(pb::AuthUserChangePasswordResponse { header: Some(header) }))
    }

    async fn user_get(
        &self,
        request: Request<pb::AuthUserGetRequest>,
    ) -> Result<Response<pb::AuthUserGetResponse>, Status> {
        let (caller, auth) = self.linearizable_auth(Credentials::from_request(&request)).await?;
        let name = request.into_inner().name;
        // Users may read their own record.
        let is_self = matches!(&caller, Caller::User { name: caller, .. } if **caller == *name);
        if !is_self {
            auth.check_admin(&caller)?;
        }
        let user = auth.users.get(&name).ok_or(Error::UserNotFound)?;
        Ok(Response::new(pb::AuthUserGetResponse {
            header: self.header(),
            roles: user.roles.iter().cloned().collect(),
        }))
    }

    async fn user_list(
        &self,
        request: Request<pb::AuthUserListRequest>,
    ) -> Result<Response<pb::AuthUserListResponse>, Status> {
        let (caller, auth) = self.linearizable_auth(Credentials::from_request(&request)).await?;
        auth.check_admin(&caller)?;
        let users = auth.users.keys().cloned().collect();
        Ok(Response::new(pb::AuthUserListResponse { header: self.header(), users }))
    }

    async fn role_get(
        &self,
        request: Request<pb::AuthRoleGetRequest>,
    ) -> Result<Response<pb::AuthRoleGetResponse>, Status> {
        let (caller, auth) = self.linearizable_auth(Credentials::from_request(&request)).await?;
        let role = request.into_inner().role;
        let has_role = auth
            .user(&caller)
            .is_ok_and(|user| user.is_some_and(|user| user.roles.contains(&role)));
        if !has_role {
            auth.check_admin(&caller)?;
        }
        let permissions = auth.roles.get(&role).cloned();
        let mut perm = permissions.ok_or(Error::RoleNotFound)?;
        if role == ROOT {
            perm = vec![root_permission()];
        }
        Ok(Response::new(pb::AuthRoleGetResponse { header: self.header(), perm }))
    }

    async fn role_list(
        &self,
        request: Request<pb::AuthRoleListRequest>,
    ) -> Result<Response<pb::AuthRoleListResponse>, Status> {
        let (caller, auth) = self.linearizable_auth(Credentials::from_request(&request)).await?;
        auth.check_admin(&caller)?;
        let roles = auth.roles.keys().cloned().collect();
        Ok(Response::new(pb::AuthRoleListResponse { header: self.header(), roles }))
    }
}

impl Services {
    /// Applies one auth change on behalf of the request's caller.
    async fn apply_change<T>(
        &self,
        request: Request<T>,
        change: impl FnOnce(T) -> Change,
    ) -> Result<Option<pb::ResponseHeader>, Status> {
        let handle = self.handle_for(&request).await?;
        Ok(Some(handle.auth_change(change(request.into_inner())).await?))
    }

    /// Returns the caller and the auth state after a linearizable read, which includes changes just
    /// made through another member.
    async fn linearizable_auth(
        &self,
        credentials: Credentials,
    ) -> Result<(Caller, Arc<Auth>), Error> {
        self.handle.read_index().await?;
        Ok((self.caller(&credentials).await?.without_revision(), self.auth()))
    }

    fn auth(&self) -> Arc<Auth> {
        self.handle.core.state.auth()
    }

    /// Hashes a password with bcrypt. Only the hash reaches the log and the disk.
    async fn hash(&self, password: String) -> Result<String, Status> {
        let cost = self.handle.core.options.bcrypt_cost;
        let hash = blocking(move || bcrypt::hash(password, cost)).await?;
        Ok(hash.map_err(|error| Error::Internal(error.to_string()))?)
    }
}

/// The permission that etcd reports for the role `root`: all keys.
fn root_permission() -> authpb::Permission {
    authpb::Permission {
        perm_type: Type::Readwrite.into(),
        key: Bytes::new(),
        range_end: Bytes::from_static(b"\0"),
    }
}

/// Decodes a base64 password hash supplied by the client.
fn decode_password_hash(text: &str) -> Result<String, Status> {
    let invalid =
        |_| Status::unknown("auth: authentication failed, password was given for no password user");
    Ok(String::from_utf8_lossy(
        &BASE64_STANDARD.decode(text.replace(['\r', '\n'], "")).map_err(invalid)?,
    )
    .into_owned())
}

/// Runs bcrypt, which is deliberately slow, on the blocking pool.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    Ok(tokio::task::spawn_blocking(work).await.map_err(|_| Error::Stopped)?)
}

fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.as_secs())
}
