//! Bootstrap discovery: each member of a new cluster registers its URLs in another cluster, under a
//! token.
//!
//! Implements etcd's v3 discovery protocol. The result is the equivalent of `--initial-cluster` and
//! is the same on every member: the first members to register, up to the cluster size configured
//! under the token.

use std::time::Duration;

use kontiki_proto::etcdserverpb as pb;

use super::Remote;
use crate::error::Error;
use crate::kv::Kv;

/// Interval for polling the registered members.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Why discovery failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiscoveryError {
    /// The cluster size is not configured at this key.
    #[error("discovery: size key not found: put the number of members at {0}")]
    NoSize(String),
    /// The configured size is not a positive integer.
    #[error("discovery: size key is bad: {0:?}")]
    BadSize(String),
    /// Enough other members registered first.
    #[error("discovery: cluster is full")]
    Full,
    /// A request to the discovery cluster failed.
    #[error("discovery: {0}")]
    Store(#[from] Error),
}

/// A member's entry under the discovery token. Sorts by the time of registration.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Registration {
    create_revision: i64,
    key: String,
    /// The member's name and URLs, as `NAME=URL,...`.
    member: String,
}

impl Remote {
    /// Registers a member, given as `NAME=URL,...`, and waits for the others. Returns all members
    /// in the same format.
    pub async fn discover(
        &self,
        token: &str,
        member_id: u64,
        member_urls: &str,
    ) -> Result<String, DiscoveryError> {
        let directory = format!("/_etcd/registry/{token}");
        let size = self.cluster_size(format!("{directory}/_config/size")).await?;
        let members = format!("{directory}/members/");
        let key = format!("{directory}/members/{member_id:x}");
        select_members(self.list_registrations(&members).await?, size, &key)
            .map_or(Ok(()), |result| result.map(drop))?;
        self.put(pb::PutRequest {
            key: key.clone().into(),
            value: member_urls.to_owned().into(),
            ..Default::default()
        })
        .await?;
        loop {
            if let Some(result) =
                select_members(self.list_registrations(&members).await?, size, &key)
            {
                return result;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn cluster_size(&self, key: String) -> Result<usize, DiscoveryError> {
        let response =
            self.range(pb::RangeRequest { key: key.clone().into(), ..Default::default() }).await?;
        let Some(kv) = response.kvs.first() else { return Err(DiscoveryError::NoSize(key)) };
        let text = String::from_utf8_lossy(&kv.value).into_owned();
        text.parse().ok().filter(|size| *size > 0).ok_or(DiscoveryError::BadSize(text))
    }

    async fn list_registrations(&self, directory: &str) -> Result<Vec<Registration>, Error> {
        let mut end = directory.as_bytes().to_vec();
        // Incrementing the trailing slash gives the end of the prefix range.
        if let Some(last) = end.last_mut() {
            *last += 1;
        }
        let request = pb::RangeRequest {
            key: directory.to_owned().into(),
            range_end: end.into(),
            ..Default::default()
        };
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        let kvs = self.range(request).await?.kvs;
        Ok(kvs
            .into_iter()
            .map(|kv| Registration {
                create_revision: kv.create_revision,
                key: text(&kv.key),
                member: text(&kv.value),
            })
            .collect())
    }
}

/// The first `size` members to register, or `Full` if the key `member_key` is not among them.
/// `None` until enough have registered.
fn select_members(
    mut registrations: Vec<Registration>,
    size: usize,
    member_key: &str,
) -> Option<Result<String, DiscoveryError>> {
    registrations.sort_unstable();
    registrations.truncate(size);
    if registrations.len() < size {
        return None;
    }
    if !registrations.iter().any(|registration| registration.key == member_key) {
        return Some(Err(DiscoveryError::Full));
    }
    Some(Ok(registrations
        .into_iter()
        .map(|registration| registration.member)
        .collect::<Vec<_>>()
        .join(",")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earliest_registered_members_form_the_cluster() {
        let registrations = |members: &[(i64, &str)]| -> Vec<Registration> {
            members
                .iter()
                .map(|(revision, name)| Registration {
                    create_revision: *revision,
                    key: (*name).to_owned(),
                    member: format!("{name}=http://{name}"),
                })
                .collect()
        };
        assert_eq!(select_members(registrations(&[(7, "a")]), 2, "a"), None);
        let all = [(7, "a"), (9, "b"), (5, "c")];
        assert_eq!(
            select_members(registrations(&all), 2, "a"),
            Some(Ok("c=http://c,a=http://a".to_owned()))
        );
        assert_eq!(select_members(registrations(&all), 2, "b"), Some(Err(DiscoveryError::Full)));
    }
}
