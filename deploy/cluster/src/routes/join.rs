//! Accepts joining machines and renews agents' certificates.

use std::time::Duration;

use jiff::Timestamp;
use kontiki_api::{records::Expulsion, status::Status};

use super::{Routes, denied, of_store, unavailable};
use crate::{
    admission::{self, Owners},
    certificates::{self, Validity},
    expulsion, keys, machine,
    protocol::{Issued, JoinRequest, JoinResponse, NodeIdentity, Role},
    records::{self, NodeRecord, TokenRecord},
    revocation, token,
};

/// The longest wait for a revocation's cutoff to pass.
const CUTOFF_WAIT_MAX: Duration = Duration::from_secs(2);

/// The refusal of an expelled node. It is not a 403, so that the node's retries do not exhaust the
/// rate limit of its next join.
fn expelled(reason: impl std::fmt::Display) -> Status {
    Status::failure(410, "Gone", format!("{reason:#}"))
}

impl Routes {
    pub(super) async fn join(&self, request: JoinRequest) -> Result<JoinResponse, Status> {
        let JoinRequest { role, node, .. } = &request;
        let client = &self.running.client;
        let server = &self.running.server;
        let now = Timestamp::now();
        let (mut token, token_version) = self.authenticate(&request).await?;
        crate::ca_rotation::requests::check_can_join(&self.running).await?;
        admission::check_token(&token, *role, now).map_err(denied)?;
        let used = token
            .one_time
            .as_ref()
            .map(|one_time| admission::use_once(one_time, node))
            .transpose()
            .map_err(denied)?;
        let settings = server.settings();
        settings.check(&request.settings).map_err(denied)?;
        machine::check_name(&node.name).map_err(denied)?;
        self.check_addresses(node, *role)?;

        let stored = records::get::<NodeRecord>(client, &node.name).await.map_err(unavailable)?;
        let existing = expulsion::find_node(client, &node.name).await.map_err(unavailable)?;
        // Read last: a later expulsion deletes the node record, so that its update below fails.
        let expulsion = self.expulsion(&node.name).await?.filter(|_| stored.is_none());
        if let Some(expulsion) = &expulsion {
            let created =
                expulsion::token_revision(&self.running, &token.id).await.map_err(unavailable)?;
            expulsion::check_token(expulsion, &node.secret, created).map_err(expelled)?;
        }
        if let Some(existing) = existing.as_ref().filter(|_| *role == Role::Agent) {
            expulsion::check_not_terminating(existing).map_err(expelled)?;
        }
        // No kubelet can register an expelled node, so such a Node does not belong to another
        // machine.
        let node_exists = existing.is_some() && expulsion.is_none();
        let members = of_store(&self.running);
        let owners = Owners {
            record: stored.as_ref().map(|(record, _)| record),
            node_exists,
            members: &members,
        };
        admission::check_name(node, *role, &owners, now).map_err(denied)?;
        let mut record = NodeRecord {
            name: node.name.clone(),
            role: *role,
            address: node.addresses[0],
            joined: now,
            expires: None,
            rotation: String::new(),
            secret_hash: token::hash(&node.secret),
        };
        let mut response = JoinResponse { settings, issued: None, sealed_keys: None };
        if *role == Role::Agent {
            response.issued = Some(self.issue(node, &mut record).await?);
        } else {
            self.stopped_predecessor(&node.name, record.address).await?;
            let sealed = keys::export(&server.options.pki())
                .and_then(|keys| token::seal(&token.seal_key, keys));
            response.sealed_keys = Some(sealed.map_err(unavailable)?);
        }
        if used != token.one_time {
            // If two machines race for a one-time token, the second fails here and is denied when
            // it retries.
            token.one_time = used;
            records::put(client, &token, Some(&token_version)).await.map_err(unavailable)?;
        }
        // If two machines race for a name, the second fails here and is denied when it retries.
        records::put(client, &record, stored.as_ref().map(|(_, version)| version.as_str()))
            .await
            .map_err(unavailable)?;
        tracing::info!(
            name = %node.name,
            %role,
            address = %record.address,
            token = %token.id,
            "accepted a joining machine",
        );
        Ok(response)
    }

    pub(super) async fn renew(&self, node: NodeIdentity) -> Result<Issued, Status> {
        machine::check_name(&node.name).map_err(denied)?;
        let stored = records::get::<NodeRecord>(&self.running.client, &node.name)
            .await
            .map_err(unavailable)?;
        if stored.is_none()
            && let Some(expulsion) = self.expulsion(&node.name).await?
            && expulsion::applies_to(&expulsion, &node.secret)
        {
            return Err(expelled(expulsion::explain(&expulsion)));
        }
        let owned = stored.filter(|(record, _)| record.secret_hash == token::hash(&node.secret));
        let (mut record, version) = owned
            .ok_or_else(|| denied(format!("this machine does not own the name {}", node.name)))?;
        admission::check_renewal(&record, self.node_exists(&node.name).await?, Timestamp::now())
            .map_err(denied)?;
        self.check_addresses(&node, Role::Agent)?;
        let issued = self.issue(&node, &mut record).await?;
        records::put(&self.running.client, &record, Some(&version)).await.map_err(unavailable)?;
        Ok(issued)
    }

    /// Returns the token and its resourceVersion.
    /// Hashes are compared, so the comparison's timing reveals nothing about the proof.
    async fn authenticate(&self, request: &JoinRequest) -> Result<(TokenRecord, String), Status> {
        let invalid =
            || denied("the token is wrong or was deleted; create one with `kontiki token create`");
        if request.token_id.len() != 8 || hex::decode(&request.token_id).is_err() {
            return Err(invalid());
        }
        let stored = records::get::<TokenRecord>(&self.running.client, &request.token_id)
            .await
            .map_err(unavailable)?;
        stored
            .filter(|(token, _)| token.proof_hash == token::hash(&request.proof))
            .ok_or_else(invalid)
    }

    fn check_addresses(&self, node: &NodeIdentity, role: Role) -> Result<(), Status> {
        let mut of_servers = Vec::new();
        // A server may have the address of the member that it replaces.
        if role == Role::Agent {
            of_servers = self.running.server.api_sans().map_err(unavailable)?.1;
            of_servers.extend(of_store(&self.running).iter().map(|member| member.peer.ip()));
        }
        admission::check_addresses(&node.addresses, &of_servers, &self.running.server.settings())
            .map_err(denied)
    }

    async fn expulsion(&self, name: &str) -> Result<Option<Expulsion>, Status> {
        Ok(records::get::<Expulsion>(&self.running.client, name)
            .await
            .map_err(unavailable)?
            .map(|(expulsion, _)| expulsion))
    }

    async fn node_exists(&self, name: &str) -> Result<bool, Status> {
        Ok(expulsion::find_node(&self.running.client, name).await.map_err(unavailable)?.is_some())
    }

    /// Signs a node's certificate and updates `record`.
    async fn issue(&self, node: &NodeIdentity, record: &mut NodeRecord) -> Result<Issued, Status> {
        let rotation = records::rotation(&self.running.client).await.map_err(unavailable)?;
        let mut validity =
            Validity::starting(Timestamp::now(), self.running.server.options.certificate_lifetime)
                .map_err(unavailable)?;
        let user = certificates::node_user(&node.name);
        if let Some(earliest) = revocation::earliest_not_before(&self.running.client, &user)
            .await
            .map_err(unavailable)?
        {
            validity.not_before = validity.not_before.max(earliest);
            let remaining =
                Duration::try_from(earliest.duration_since(Timestamp::now())).unwrap_or_default();
            tokio::time::sleep(remaining.min(CUTOFF_WAIT_MAX)).await;
        }
        let node_ca = self.node_ca().map_err(unavailable)?;
        let certificate = validity.issue(
            &node_ca,
            &certificates::node_leaf(&user, &node.addresses),
            &node.public_key,
        );
        (record.address, record.expires, record.rotation) =
            (node.addresses[0], Some(validity.not_after), rotation.clone());
        Ok(Issued { certificate: certificate.map_err(denied)?, rotation })
    }
}
