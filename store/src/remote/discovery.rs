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
const INTERVAL: Duration = Duration::from_millis(500);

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

/// A registration: its create revision, its key, and the member's name and URLs.
type Registration = (i64, String, String);

impl Remote {
    /// Registers a member, given as `NAME=URL,...`, and waits for the others. Returns all members
    /// in the same format.
    pub async fn discover(
        &self,
        token: &str,
        member_id: u64,
        own: &str,
    ) -> Result<String, DiscoveryError> {
        let directory = format!("/_etcd/registry/{token}");
        let size = self.size_of(format!("{directory}/_config/size")).await?;
        let members = format!("{directory}/members/");
        let key = format!("{directory}/members/{member_id:x}");
        first(self.came(&members).await?, size, &key).map_or(Ok(()), |found| found.map(drop))?;
        self.put(pb::PutRequest {
            key: key.clone().into(),
            value: own.to_owned().into(),
            ..Default::default()
        })
        .await?;
        loop {
            if let Some(found) = first(self.came(&members).await?, size, &key) {
                return found;
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    async fn size_of(&self, key: String) -> Result<usize, DiscoveryError> {
        let answer =
            self.range(pb::RangeRequest { key: key.clone().into(), ..Default::default() }).await?;
        let Some(found) = answer.kvs.first() else { return Err(DiscoveryError::NoSize(key)) };
        let text = String::from_utf8_lossy(&found.value).into_owned();
        text.parse().ok().filter(|size| *size > 0).ok_or(DiscoveryError::BadSize(text))
    }

    async fn came(&self, directory: &str) -> Result<Vec<Registration>, Error> {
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
        let found = self.range(request).await?.kvs;
        Ok(found
            .into_iter()
            .map(|kv| (kv.create_revision, text(&kv.key), text(&kv.value)))
            .collect())
    }
}

/// The first `size` members to register, or `Full` if the key `own` is not among them. `None` until
/// enough have registered.
fn first(
    mut came: Vec<Registration>,
    size: usize,
    own: &str,
) -> Option<Result<String, DiscoveryError>> {
    came.sort_unstable();
    came.truncate(size);
    if came.len() < size {
        return None;
    }
    if !came.iter().any(|(_, key, _)| key == own) {
        return Some(Err(DiscoveryError::Full));
    }
    Some(Ok(came.into_iter().map(|(_, _, member)| member).collect::<Vec<_>>().join(",")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earliest_registered_members_form_the_cluster() {
        let came = |members: &[(i64, &str)]| -> Vec<Registration> {
            members
                .iter()
                .map(|(revision, name)| {
                    (*revision, (*name).to_owned(), format!("{name}=http://{name}"))
                })
                .collect()
        };
        assert_eq!(first(came(&[(7, "a")]), 2, "a"), None);
        let all = [(7, "a"), (9, "b"), (5, "c")];
        assert_eq!(first(came(&all), 2, "a"), Some(Ok("c=http://c,a=http://a".to_owned())));
        assert_eq!(first(came(&all), 2, "b"), Some(Err(DiscoveryError::Full)));
    }
}
