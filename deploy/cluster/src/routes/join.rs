//! Accepts joining machines and renews agents' certificates.

use std::time::Duration;

use jiff::Timestamp;
use kontiki_api::{records::Expulsion, status::Status};

use super::{Routes, forbidden, local_members, unavailable};
use crate::{
    certificates::{self, Validity},
    expulsion,
    join_validation::{self, NameClaims},
    keys, machine,
    protocol::{IssuedCertificate, JoinRequest, JoinResponse, NodeIdentity, Role},
    records::{self, NodeRecord, TokenRecord},
    revocation, token,
};

/// The longest wait for a revocation's cutoff to pass.
const CUTOFF_WAIT_MAX: Duration = Duration::from_secs(2);

/// The refusal of an expelled node. It is not a 403, so that the node's retries do not exhaust the
/// rate limit of its next join.
fn expelled_error(reason: impl std::fmt::Display) -> Status {
    Status::failure(410, "Gone", format!("{reason:#}"))
}

impl Routes {
    pub(super) async fn join(&self, request: JoinRequest) -> Result<JoinResponse, Status> {
        let JoinRequest { role, node, .. } = &request;
        let client = &self.context.client;
        let server = &self.context.server;
        let now = Timestamp::now();
        let (mut token, token_version) = self.authenticate(&request).await?;
        crate::ca_rotation::requests::check_can_join(&self.context).await?;
        join_validation::check_token(&token, *role, now).map_err(forbidden)?;
        let redeemed = token
            .one_time
            .as_ref()
            .map(|one_time| join_validation::redeem_one_time_token(one_time, node))
            .transpose()
            .map_err(forbidden)?;
        let settings = server.settings();
        settings.check(&request.settings).map_err(forbidden)?;
        machine::check_name(&node.name).map_err(forbidden)?;
        self.check_addresses(node, *role)?;

        let stored = records::get::<NodeRecord>(client, &node.name).await.map_err(unavailable)?;
        let existing = expulsion::find_node(client, &node.name).await.map_err(unavailable)?;
        // Read last: a later expulsion deletes the node record, so that its update below fails.
        let expulsion = self.expulsion(&node.name).await?.filter(|_| stored.is_none());
        if let Some(expulsion) = &expulsion {
            let create_revision =
                expulsion::token_revision(&self.context, &token.id).await.map_err(unavailable)?;
            expulsion::check_token(expulsion, &node.secret, create_revision)
                .map_err(expelled_error)?;
        }
        if let Some(existing) = existing.as_ref().filter(|_| *role == Role::Agent) {
            expulsion::check_not_terminating(existing).map_err(expelled_error)?;
        }
        // No kubelet can register an expelled node, so such a Node does not belong to another
        // machine.
        let node_exists = existing.is_some() && expulsion.is_none();
        let members = local_members(&self.context);
        let claims = NameClaims {
            record: stored.as_ref().map(|(record, _)| record),
            node_exists,
            members: &members,
        };
        join_validation::check_name(node, *role, &claims, now).map_err(forbidden)?;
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
            self.find_stopped_predecessor(&node.name, record.address).await?;
            let sealed = keys::export(&server.options.pki())
                .and_then(|keys| token::seal(&token.seal_key, keys));
            response.sealed_keys = Some(sealed.map_err(unavailable)?);
        }
        if redeemed != token.one_time {
            // If two machines race for a one-time token, the second fails here and is denied when
            // it retries.
            token.one_time = redeemed;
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

    pub(super) async fn renew(&self, node: NodeIdentity) -> Result<IssuedCertificate, Status> {
        machine::check_name(&node.name).map_err(forbidden)?;
        let stored = records::get::<NodeRecord>(&self.context.client, &node.name)
            .await
            .map_err(unavailable)?;
        if stored.is_none()
            && let Some(expulsion) = self.expulsion(&node.name).await?
            && expulsion::applies_to(&expulsion, &node.secret)
        {
            return Err(expelled_error(expulsion::rejection_message(&expulsion)));
        }
        let owned_record =
            stored.filter(|(record, _)| record.secret_hash == token::hash(&node.secret));
        let (mut record, version) = owned_record.ok_or_else(|| {
            forbidden(format!("this machine does not own the name {}", node.name))
        })?;
        join_validation::check_renewal(
            &record,
            self.node_exists(&node.name).await?,
            Timestamp::now(),
        )
        .map_err(forbidden)?;
        self.check_addresses(&node, Role::Agent)?;
        let issued = self.issue(&node, &mut record).await?;
        records::put(&self.context.client, &record, Some(&version)).await.map_err(unavailable)?;
        Ok(issued)
    }

    /// Returns the token and its resourceVersion.
    /// Hashes are compared, so the comparison's timing reveals nothing about the proof.
    async fn authenticate(&self, request: &JoinRequest) -> Result<(TokenRecord, String), Status> {
        let invalid = || {
            forbidden("the token is wrong or was deleted; create one with `kontiki token create`")
        };
        if request.token_id.len() != 8 || hex::decode(&request.token_id).is_err() {
            return Err(invalid());
        }
        let stored = records::get::<TokenRecord>(&self.context.client, &request.token_id)
            .await
            .map_err(unavailable)?;
        stored
            .filter(|(token, _)| token.proof_hash == token::hash(&request.proof))
            .ok_or_else(invalid)
    }

    fn check_addresses(&self, node: &NodeIdentity, role: Role) -> Result<(), Status> {
        let mut server_addresses = Vec::new();
        // A server may have the address of the member that it replaces.
        if role == Role::Agent {
            server_addresses = self.context.server.api_sans().map_err(unavailable)?.addresses;
            server_addresses
                .extend(local_members(&self.context).iter().map(|member| member.peer.ip()));
        }
        join_validation::check_addresses(
            &node.addresses,
            &server_addresses,
            &self.context.server.settings(),
        )
        .map_err(forbidden)
    }

    async fn expulsion(&self, name: &str) -> Result<Option<Expulsion>, Status> {
        Ok(records::get::<Expulsion>(&self.context.client, name)
            .await
            .map_err(unavailable)?
            .map(|(expulsion, _)| expulsion))
    }

    async fn node_exists(&self, name: &str) -> Result<bool, Status> {
        Ok(expulsion::find_node(&self.context.client, name).await.map_err(unavailable)?.is_some())
    }

    /// Signs a node's certificate and updates `record`.
    async fn issue(
        &self,
        node: &NodeIdentity,
        record: &mut NodeRecord,
    ) -> Result<IssuedCertificate, Status> {
        let rotation =
            records::read_rotation_id(&self.context.client).await.map_err(unavailable)?;
        let mut validity = Validity::starting_at(
            Timestamp::now(),
            self.context.server.options.certificate_lifetime,
        )
        .map_err(unavailable)?;
        let user = certificates::node_user(&node.name);
        if let Some(earliest) = revocation::earliest_not_before(&self.context.client, &user)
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
        record.address = node.addresses[0];
        record.expires = Some(validity.not_after);
        record.rotation.clone_from(&rotation);
        Ok(IssuedCertificate { certificate: certificate.map_err(forbidden)?, rotation })
    }
}
