//! The legacy ServiceAccount token cleaner: invalidates auto-generated token Secrets that have been
//! unused for the clean-up period, and deletes them after another such period.
//!
//! Reads token Secrets with their last-used dates, the date on which tracking began,
//! ServiceAccounts, and the Secrets that pods reference. A manually created token is left alone: no
//! ServiceAccount lists its Secret. The cleaner lists everything once a day and watches nothing.
//! <https://kubernetes.io/docs/reference/access-authn-authz/service-accounts-admin/#legacy-serviceaccount-token-cleaner>

mod pod_secrets;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use jiff::{SignedDuration, Timestamp, ToSpan, civil::Date, tz::TimeZone};
use kontiki_api::resources::{CONFIG_MAPS, PODS, ResourceKey, SECRETS, SERVICE_ACCOUNTS};
use kontiki_client::{Client, Error, Patch, reflector::ObjectKey};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use self::pod_secrets::{PodSecrets, SecretReference};
use crate::{
    conditional_write::delete_options_for_version,
    context::BaseContext,
    model::{Meta, PartialObjectMetadata},
    pagination,
    run::{self, ReconcileResult, ignore_not_found},
};

const TOKEN_SECRET_TYPE: &str = "kubernetes.io/service-account-token";
const SERVICE_ACCOUNT_NAME: &str = "kubernetes.io/service-account.name";
const SERVICE_ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";
const LAST_USED: &str = "kubernetes.io/legacy-token-last-used";
const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";
const TRACKING_NAMESPACE: &str = "kube-system";
/// The ConfigMap that records when token usage tracking began.
const TRACKING_CONFIG_MAP: &str = "kube-apiserver-legacy-service-account-token-tracking";
/// Interval between clean-ups.
const CLEAN_UP_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

#[derive(Default, Deserialize)]
#[serde(default)]
struct TrackingConfigMap {
    data: TrackingData,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct TrackingData {
    /// The date on which tracking began.
    since: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ServiceAccount {
    metadata: Meta,
    /// Includes the auto-generated token Secrets.
    secrets: Vec<SecretReference>,
}

/// The action to take on a token Secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Mark the token as invalid from this date.
    Invalidate(Date),
    Delete,
}

/// The current time and the clean-up period.
#[derive(Clone, Copy, Debug)]
pub struct Expiry {
    pub now: Timestamp,
    /// How long a token may go unused before it is invalidated, and then stay invalid before it is
    /// deleted.
    pub period: SignedDuration,
}

fn utc_date(at: Timestamp) -> Date {
    at.to_zoned(TimeZone::UTC).date()
}

impl Expiry {
    /// The cutoff time: one clean-up period ago.
    fn cutoff(self) -> Timestamp {
        self.now.checked_sub(self.period).unwrap_or(Timestamp::MIN)
    }

    /// Whether usage has been tracked for a full period. The partial first day does not count.
    fn has_tracked_since(self, since: &str) -> bool {
        let next = since.parse::<Date>().ok().and_then(|day| day.checked_add(1.day()).ok());
        let started_at = next
            .and_then(|day| day.to_zoned(TimeZone::UTC).ok())
            .map(|started_at| started_at.timestamp());
        started_at.is_some_and(|started_at| started_at <= self.cutoff())
    }

    /// Chooses the action for a token Secret. `service_account` is its ServiceAccount, and
    /// `mounted` is whether a pod references it.
    fn decide(
        self,
        secret: &Meta,
        service_account: Option<&ServiceAccount>,
        mounted: bool,
    ) -> Option<Action> {
        let label = |name: &str| secret.labels.get(name);
        let created = secret.creation_timestamp?;
        if created >= self.cutoff() || secret.is_terminating() || mounted {
            return None;
        }
        // No label means no use since tracking began. A Secret with a malformed date is skipped.
        if let Some(used) = label(LAST_USED)
            && used.parse::<Date>().ok()? >= utc_date(self.cutoff())
        {
            return None;
        }
        let is_generated =
            service_account?.secrets.iter().any(|reference| reference.name == secret.name);
        if !is_generated {
            return None;
        }
        match label(INVALID_SINCE).and_then(|since| since.parse::<Date>().ok()) {
            None => Some(Action::Invalidate(utc_date(self.now))),
            Some(since) if since < utc_date(self.cutoff()) => Some(Action::Delete),
            Some(_) => None,
        }
    }
}

/// The Secret's ServiceAccount. `None` if it does not exist or its UID differs from the UID in the
/// Secret's annotation.
fn find_service_account<'a>(
    secret: &Meta,
    service_accounts: &'a BTreeMap<(String, String), ServiceAccount>,
) -> Option<&'a ServiceAccount> {
    let service_account = service_accounts
        .get(&(secret.namespace.clone(), secret.annotation(SERVICE_ACCOUNT_NAME).to_owned()))?;
    let uid = secret.annotation(SERVICE_ACCOUNT_UID);
    (uid.is_empty() || uid == service_account.metadata.uid).then_some(service_account)
}

/// Starts the cleaner, which runs once a day.
pub fn start(context: &Arc<BaseContext>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("legacy_serviceaccount_token_cleaner");
    queue.add(ObjectKey::new("", "all"));
    run::controller(context, &queue, "legacy_serviceaccount_token_cleaner", cancel, reconcile)
}

async fn reconcile(context: Arc<BaseContext>, _key: ObjectKey) -> ReconcileResult {
    let period = SignedDuration::try_from(context.options.legacy_token_clean_up_period)
        .unwrap_or(SignedDuration::MAX);
    clean_up_tokens(context.client(), Expiry { now: Timestamp::now(), period }).await?;
    Ok(Some(CLEAN_UP_INTERVAL))
}

async fn clean_up_tokens(client: &Client, expiry: Expiry) -> Result<(), Error> {
    let tracking: TrackingConfigMap =
        match client.get(CONFIG_MAPS, TRACKING_NAMESPACE, TRACKING_CONFIG_MAP).await {
            Err(error) if error.is_not_found() => return Ok(()),
            result => result?,
        };
    if !expiry.has_tracked_since(&tracking.data.since) {
        return Ok(());
    }
    let tokens: Vec<PartialObjectMetadata> =
        list_all(client, SECRETS, "", &format!("type={TOKEN_SECRET_TYPE}")).await?;
    let service_accounts: Vec<ServiceAccount> = if tokens.is_empty() {
        Vec::new()
    } else {
        list_all(client, SERVICE_ACCOUNTS, "", "").await?
    };
    let key = |meta: &Meta| (meta.namespace.clone(), meta.name.clone());
    let service_accounts = service_accounts
        .into_iter()
        .map(|service_account| (key(&service_account.metadata), service_account))
        .collect();
    let mut pods: BTreeMap<String, Vec<PodSecrets>> = BTreeMap::new();
    for PartialObjectMetadata { metadata: secret } in &tokens {
        let service_account = find_service_account(secret, &service_accounts);
        // List pods only if the Secret meets all other criteria.
        if expiry.decide(secret, service_account, false).is_none() {
            continue;
        }
        let namespace = secret.namespace.as_str();
        if !pods.contains_key(namespace) {
            pods.insert(namespace.to_owned(), list_all(client, PODS, namespace, "").await?);
        }
        let mounted =
            pods[namespace].iter().any(|pod| pod.secret_names().contains(secret.name.as_str()));
        if let Some(action) = expiry.decide(secret, service_account, mounted) {
            apply_action(client, secret, action).await?;
        }
    }
    Ok(())
}

async fn apply_action(client: &Client, secret: &Meta, action: Action) -> Result<(), Error> {
    let namespace = secret.namespace.as_str();
    let name = secret.name.as_str();
    match action {
        Action::Invalidate(day) => {
            tracing::info!(namespace, name, "invalidating unused legacy ServiceAccount token");
            let labels = json!({ INVALID_SINCE: day.to_string() });
            let patch =
                Patch::Merge(json!({ "metadata": { "uid": secret.uid, "labels": labels } }));
            ignore_not_found(client.patch::<()>(SECRETS, namespace, name, None, patch).await)
        }
        Action::Delete => {
            tracing::info!(namespace, name, "deleting unused legacy ServiceAccount token");
            // Delete only the version that was checked: the token may have been used or unmarked
            // since.
            let options = delete_options_for_version(&secret.uid, &secret.resource_version);
            match client.delete(SECRETS, namespace, name, &options).await {
                Err(error) if error.is_conflict() => Ok(()),
                deleted => ignore_not_found(deleted),
            }
        }
    }
}

/// Collects all pages of a list.
async fn list_all<T: DeserializeOwned>(
    client: &Client,
    key: ResourceKey,
    namespace: &str,
    field_selector: &str,
) -> Result<Vec<T>, Error> {
    let mut objects = Vec::new();
    pagination::for_each(client, key, namespace, field_selector, |object| objects.push(object))
        .await?;
    Ok(objects)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::Value;

    use super::*;

    fn metadata(object: &Value) -> Meta {
        PartialObjectMetadata::deserialize(object).unwrap().metadata
    }

    fn expiry() -> Expiry {
        Expiry {
            now: "2026-06-15T12:00:00Z".parse().unwrap(),
            period: SignedDuration::from_hours(365 * 24),
        }
    }

    fn secret(labels: Value) -> Value {
        json!({
            "metadata": {
                "name": "s",
                "namespace": "a",
                "creationTimestamp": "2024-01-01T00:00:00Z",
                "labels": labels,
            },
        })
    }

    fn service_account() -> ServiceAccount {
        serde_json::from_value(
            json!({"metadata": {"name": "builder", "uid": "1"}, "secrets": [{"name": "s"}]}),
        )
        .unwrap()
    }

    #[test]
    fn unused_token_is_invalidated_after_a_year_and_deleted_after_another() {
        let decide = |labels: Value| {
            expiry().decide(&metadata(&secret(labels)), Some(&service_account()), false)
        };
        let invalidate = Some(Action::Invalidate("2026-06-15".parse().unwrap()));
        for (labels, expected) in [
            (json!({}), invalidate.clone()),
            (json!({LAST_USED: "2025-06-14"}), invalidate.clone()),
            (json!({LAST_USED: "2025-06-15"}), None),
            (json!({LAST_USED: "yesterday"}), None),
            (json!({INVALID_SINCE: "2025-06-14"}), Some(Action::Delete)),
            (json!({INVALID_SINCE: "2025-06-15"}), None),
            (json!({INVALID_SINCE: "once"}), invalidate),
            (json!({INVALID_SINCE: "2024-01-01", LAST_USED: "2026-06-01"}), None),
        ] {
            assert_eq!(decide(labels.clone()), expected, "{labels}");
        }
    }

    #[test]
    fn recent_mounted_terminating_and_manual_tokens_are_kept() {
        let assert_kept = |secret: &Value, service_account: Option<&ServiceAccount>, mounted| {
            assert_eq!(
                expiry().decide(&metadata(secret), service_account, mounted),
                None,
                "{secret}"
            );
        };
        let old = secret(json!({}));
        assert_kept(&old, Some(&service_account()), true);
        assert_kept(
            &old,
            Some(&ServiceAccount { secrets: Vec::new(), ..service_account() }),
            false,
        );
        assert_kept(&old, None, false);
        let mut young = old.clone();
        young["metadata"]["creationTimestamp"] = json!("2025-06-15T12:00:00Z");
        assert_kept(&young, Some(&service_account()), false);
        let mut terminating = old;
        terminating["metadata"]["deletionTimestamp"] = json!("2026-06-15T00:00:00Z");
        assert_kept(&terminating, Some(&service_account()), false);
    }

    #[test]
    fn clean_up_requires_a_full_period_of_tracking() {
        assert!(expiry().has_tracked_since("2025-06-14"));
        assert!(!expiry().has_tracked_since("2025-06-15"));
        assert!(!expiry().has_tracked_since(""));
    }

    #[test]
    fn secret_matches_service_account_by_name_and_uid() {
        let service_accounts =
            BTreeMap::from([(("a".to_owned(), "builder".to_owned()), service_account())]);
        let with = |uid: &str| {
            let mut secret = secret(json!({}));
            secret["metadata"]["annotations"] =
                json!({SERVICE_ACCOUNT_NAME: "builder", SERVICE_ACCOUNT_UID: uid});
            find_service_account(&metadata(&secret), &service_accounts).is_some()
        };
        assert_eq!((with("1"), with(""), with("2")), (true, true, false));
    }

    #[test]
    fn all_secret_references_of_a_pod_are_found() {
        let pod = json!({
            "spec": {
                "imagePullSecrets": [{"name": "pull"}],
                "initContainers": [{
                    "env": [{
                        "name": "x",
                        "valueFrom": {"secretKeyRef": {"name": "env", "key": "k"}},
                    }],
                }],
                "containers": [{
                    "envFrom": [{"secretRef": {"name": "from"}}, {"configMapRef": {"name": "no"}}],
                }],
                "volumes": [
                    {"secret": {"secretName": "volume"}},
                    {
                        "projected": {
                            "sources": [
                                {"secret": {"name": "projected"}},
                                {"configMap": {"name": "no"}},
                            ],
                        },
                    },
                    {"azureFile": {"secretName": "azure"}},
                    {"csi": {"nodePublishSecretRef": {"name": "csi"}}},
                    {"iscsi": {"secretRef": {"name": "iscsi"}}},
                ],
            },
        });
        let expected = ["azure", "csi", "env", "from", "iscsi", "projected", "pull", "volume"];
        let pod = PodSecrets::deserialize(pod).unwrap();
        assert_eq!(pod.secret_names().into_iter().collect::<Vec<_>>(), expected);
    }
}
