//! The stored form of Kontiki's own records, such as join tokens: JSON in a Secret in `kube-system`
//! that is named `kontiki-KIND-KEY` and has the type `kontiki.io/KIND`.

use base64::{Engine, prelude::BASE64_STANDARD};
use jiff::Timestamp;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use crate::object::{meta, text};

pub const NAMESPACE: &str = "kube-system";
/// The kind of record that names the owner of a node name, which is its key.
pub const NODE: &str = "node";
/// The kind of an [`Expulsion`], whose key is the node name.
pub const EXPULSION: &str = "expulsion";
/// Annotation on a Node whose agent joined with a token. Such an agent needs its [`NODE`] record to
/// renew its certificate.
pub const JOINED_ANNOTATION: &str = "kontiki.io/joined";
const NAME_PREFIX: &str = "kontiki-";
const TYPE_PREFIX: &str = "kontiki.io/";

/// The latest deletion of a joined node. The node is expelled while its name has this record and no
/// [`NODE`] record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expulsion {
    pub name: String,
    pub time: Timestamp,
    /// The store's revision at the deletion. It orders the deletion and the creation of join tokens
    /// without comparing clocks.
    pub revision: i64,
    /// Hash of the machine's node secret; empty if the cluster had no record of the machine.
    pub secret_hash: String,
    /// Whether other machines may take the name with a token that is older than the deletion.
    pub is_released: bool,
}

#[must_use]
pub fn secret_name(kind: &str, key: &str) -> String {
    format!("{NAME_PREFIX}{kind}-{key}")
}

#[must_use]
pub fn secret_type(kind: &str) -> String {
    format!("{TYPE_PREFIX}{kind}")
}

/// Whether a Secret in [`NAMESPACE`] has the name or the type of a record of any kind.
#[must_use]
pub fn is_reserved(secret: &Value) -> bool {
    meta::name(secret).starts_with(NAME_PREFIX) || text(secret, "/type").starts_with(TYPE_PREFIX)
}

/// Builds the Secret that holds a record.
pub fn encode(kind: &str, key: &str, record: &impl Serialize) -> Result<Value, serde_json::Error> {
    let data = BASE64_STANDARD.encode(serde_json::to_vec(record)?);
    Ok(json!({
        "kind": "Secret",
        "apiVersion": "v1",
        "metadata": { "name": secret_name(kind, key), "namespace": NAMESPACE },
        "data": { "record": data },
        "type": secret_type(kind),
    }))
}

/// Returns `None` if the Secret is damaged or has another type, which would hide it from a list of
/// the kind's records.
#[must_use]
pub fn decode<R: DeserializeOwned>(kind: &str, secret: &Value) -> Option<R> {
    let data =
        secret["data"]["record"].as_str().filter(|_| text(secret, "/type") == secret_type(kind))?;
    serde_json::from_slice(&BASE64_STANDARD.decode(data).ok()?).ok()
}
