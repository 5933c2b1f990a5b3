//! Expels a joined agent in the transaction that removes its Node or marks it for deletion: deletes
//! its node record, revokes its certificates and stores an [`Expulsion`]. Neither a crash nor a
//! finalizer can leave a deleted Node with a valid certificate.

use jiff::Timestamp;
use kontiki_api::{
    object::{self, Encoded, meta, stored_bytes, text},
    records::{self, EXPULSION, Expulsion, JOINED_ANNOTATION, NAMESPACE, NODE},
    registry::{self, Resource},
    resources::SECRETS,
    revocation::{self, Revocation},
    status::Status,
};
use kontiki_proto::etcdserverpb as pb;
use serde::Serialize;
use serde_json::{Value, json};

use super::{
    Condition, Mutation, Storage, keys,
    write::{delete, put},
};

const REVOCATION: &str = "revocation";

fn secrets() -> Result<&'static Resource, Status> {
    registry::find_by_key(&SECRETS).ok_or_else(Status::no_such_path)
}

impl Storage {
    /// The store key of a record.
    pub fn record_key(kind: &str, key: &str) -> Result<String, Status> {
        Ok(keys::object(secrets()?, NAMESPACE, &records::secret_name(kind, key)))
    }

    /// Whether the cache, which may be stale, shows the node as expelled.
    #[must_use]
    pub fn is_expelled(&self, node: &str) -> bool {
        self.has_record(EXPULSION, node) && !self.has_record(NODE, node)
    }

    /// A precondition for the creation of a Node that fails if the node is expelled, however stale
    /// the cache is.
    pub fn not_expelled_condition(&self, node: &str) -> Result<Condition, Status> {
        if self.has_record(NODE, node) {
            Self::record_key(NODE, node).map(Condition::Present)
        } else {
            Self::record_key(EXPULSION, node).map(Condition::Absent)
        }
    }

    /// The writes that accompany a change of the Node `stored`. Any write of a terminating Node
    /// expels its agent, unless that is done, because a server of 0.3.0 marks a Node without
    /// expelling it.
    pub(super) async fn expel_if_deleted(
        &self,
        stored: &Encoded,
        mutation: &mut Mutation,
    ) -> Result<Vec<pb::RequestOp>, Status> {
        match mutation {
            Mutation::Remove(node, _) => self.expel(node, meta::is_deleting(&stored.value())).await,
            Mutation::Store(node, _) if meta::is_deleting(node) => {
                let writes = self.expel(node, meta::is_deleting(&stored.value())).await?;
                if !writes.is_empty() {
                    // The Node stays Ready until its lease expires, but its kubelet cannot start
                    // another pod.
                    node["spec"]["unschedulable"] = json!(true);
                }
                Ok(writes)
            }
            Mutation::Store(..) | Mutation::StoreBytes(_) => Ok(Vec::new()),
        }
    }

    /// The writes that expel a Node's machine. There are none for a server or for an agent that did
    /// not join.
    async fn expel(
        &self,
        node: &Value,
        was_terminating: bool,
    ) -> Result<Vec<pb::RequestOp>, Status> {
        let name = meta::name(node);
        let revision = self.catch_up().await?;
        // A second expulsion would invalidate the join tokens that were created since the first.
        if was_terminating && self.is_expelled(name) {
            return Ok(Vec::new());
        }
        let time = Timestamp::now();
        let secret_hash = match self
            .cached_record(NODE, name)?
            .and_then(|secret| records::decode::<Value>(NODE, &secret))
        {
            Some(record) if record["role"] == "agent" => text(&record, "/secret_hash").to_owned(),
            // The agent joined after the backup from which the cluster was restored.
            None if meta::annotation(node, JOINED_ANNOTATION).is_some() => String::new(),
            _ => return Ok(Vec::new()),
        };
        let expulsion =
            Expulsion { name: name.to_owned(), time, revision, secret_hash, is_released: false };
        let user = format!("system:node:{name}");
        let key = revocation::key(&user);
        let previous =
            self.cached_record(REVOCATION, &key)?.as_ref().and_then(Revocation::from_secret);
        let mut revocation = json!(Revocation::new(&user, previous.as_ref(), time));
        revocation["key"] = json!(key);
        Ok(vec![
            delete(&Self::record_key(NODE, name)?),
            self.put_record(EXPULSION, name, &expulsion, time)?,
            self.put_record(REVOCATION, &key, &revocation, time)?,
        ])
    }

    /// A record that cannot be decrypted counts as present.
    fn has_record(&self, kind: &str, key: &str) -> bool {
        !matches!(self.cached_record(kind, key), Ok(None))
    }

    /// The Secret that holds a record.
    fn cached_record(&self, kind: &str, key: &str) -> Result<Option<Value>, Status> {
        match self.get_cached(secrets()?, NAMESPACE, &records::secret_name(kind, key)) {
            Err(status) if status.code == 404 => Ok(None),
            found => Ok(Some(found?.encoded.value())),
        }
    }

    fn put_record(
        &self,
        kind: &str,
        key: &str,
        record: &impl Serialize,
        now: Timestamp,
    ) -> Result<pb::RequestOp, Status> {
        let mut secret = records::encode(kind, key, record)
            .map_err(|error| Status::internal_error(error.to_string()))?;
        object::before_create(&mut secret, &uuid::Uuid::new_v4().to_string(), [0; 5], now);
        if let Some(stored) = self.cached_record(kind, key)? {
            secret["metadata"] = stored["metadata"].clone();
            meta::remove(&mut secret, "resourceVersion");
        }
        let key = Self::record_key(kind, key)?;
        Ok(put(&key, self.encrypt(secrets()?, &key, stored_bytes(&secret))?, 0))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http::Method;

    use super::*;
    use crate::{auth::UserInfo, service::Handle, testing};

    const RECORDS: &str = "/api/v1/namespaces/kube-system/secrets";

    async fn call_as_admin(handle: &Handle, method: Method, path: &str, body: Value) -> Value {
        let (code, body) = testing::call(handle, &UserInfo::apiserver(), method, path, &body).await;
        assert!(code.is_success(), "{body}");
        body
    }

    async fn join(handle: &Handle, role: &str) {
        let record = json!({ "role": role, "secret_hash": "hash" });
        call_as_admin(handle, Method::POST, RECORDS, records::encode(NODE, "a", &record).unwrap())
            .await;
    }

    async fn register(handle: &Handle, annotations: &Value) -> u16 {
        let kubelet = UserInfo::authenticated("system:node:a", ["system:nodes"]);
        let node = json!({ "metadata": { "name": "a", "annotations": annotations } });
        testing::call(handle, &kubelet, Method::POST, "/api/v1/nodes", &node).await.0.as_u16()
    }

    #[tokio::test]
    async fn deleting_a_node_expels_only_a_joined_agent() {
        for (role, annotations, expected) in [
            (Some("agent"), json!({}), 403),
            (None, json!({ JOINED_ANNOTATION: "true" }), 403),
            (Some("server"), json!({ JOINED_ANNOTATION: "true" }), 201),
            (None, json!({}), 201),
        ] {
            let handle = testing::server().await;
            if let Some(role) = role {
                join(&handle, role).await;
            }
            assert_eq!(register(&handle, &annotations).await, 201);
            call_as_admin(&handle, Method::DELETE, "/api/v1/nodes/a?dryRun=All", Value::Null).await;
            assert_eq!(register(&handle, &annotations).await, 409);
            call_as_admin(&handle, Method::DELETE, "/api/v1/nodes", Value::Null).await;
            assert_eq!(register(&handle, &annotations).await, expected, "{role:?} {annotations}");
        }
    }

    #[tokio::test]
    async fn node_with_a_finalizer_is_expelled_once_when_its_deletion_starts() {
        let handle = testing::server().await;
        let path = "/api/v1/nodes/a";
        let finalizers = |names: Value| json!({ "metadata": { "finalizers": names } });
        let records = async || {
            call_as_admin(&handle, Method::GET, RECORDS, Value::Null).await["items"].take()
        };
        join(&handle, "agent").await;
        assert_eq!(register(&handle, &json!({ JOINED_ANNOTATION: "true" })).await, 201);
        call_as_admin(&handle, Method::PATCH, path, finalizers(json!(["example.com/inventory"])))
            .await;

        let node = call_as_admin(&handle, Method::DELETE, path, Value::Null).await;
        assert_eq!(node["spec"]["unschedulable"], true);
        let expelled = records().await;
        assert_eq!(Revocation::from_secret(&expelled[1]).unwrap().user, "system:node:a");

        call_as_admin(&handle, Method::DELETE, path, Value::Null).await;
        call_as_admin(&handle, Method::PATCH, path, finalizers(Value::Null)).await;
        assert_eq!(records().await, expelled);
        assert_eq!(register(&handle, &json!({})).await, 403);
    }

    #[tokio::test]
    async fn terminating_node_that_is_still_a_member_is_expelled_by_another_deletion() {
        let handle = testing::server().await;
        let node = json!({ "metadata": { "name": "a", "finalizers": ["example.com/inventory"] } });
        call_as_admin(&handle, Method::POST, "/api/v1/nodes", node).await;
        call_as_admin(&handle, Method::DELETE, "/api/v1/nodes/a", Value::Null).await;
        join(&handle, "agent").await;
        call_as_admin(&handle, Method::DELETE, "/api/v1/nodes/a", Value::Null).await;
        call_as_admin(&handle, Method::GET, &format!("{RECORDS}/kontiki-expulsion-a"), Value::Null)
            .await;
    }

    #[tokio::test]
    async fn each_deletion_revokes_the_certificates_and_fails_an_admitted_registration() {
        let handle = testing::server().await;
        let mut cutoff = Timestamp::UNIX_EPOCH;
        let storage = &handle.server().storage;
        for _ in 0..2 {
            join(&handle, "agent").await;
            assert_eq!(register(&handle, &json!({})).await, 201);
            let admitted = storage.not_expelled_condition("a").unwrap();
            call_as_admin(&handle, Method::DELETE, "/api/v1/nodes/a", Value::Null).await;
            assert!(!storage.delete_if(&[admitted], "/unused").await.unwrap());

            let list = call_as_admin(&handle, Method::GET, RECORDS, Value::Null).await;
            let [expulsion, revocation] = list["items"].as_array().unwrap().as_slice() else {
                panic!("{list}")
            };
            assert_eq!(
                records::decode::<Expulsion>(EXPULSION, expulsion).unwrap().secret_hash,
                "hash"
            );
            let revocation = Revocation::from_secret(revocation).unwrap();
            assert!(revocation.user == "system:node:a" && revocation.cutoff > cutoff);
            cutoff = revocation.cutoff;
        }
    }
}
