//! Bootstrap discovery: each member of a new cluster registers its URLs in another cluster, under a token.
//!
//! Implements etcd's v3 discovery protocol. The result is the equivalent of `--initial-cluster` and is the same on every member:
//! the first members to register, up to the cluster size configured under the token.

use std::time::Duration;

use kontiki_proto::etcdserverpb as pb;

use super::Remote;
use crate::error::Error;
use crate::kv::Kv;

/// Time between two looks at who has come.
const INTERVAL: Duration = Duration::from_millis(500);

/// Why there is no cluster to begin.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiscoveryError {
    /// Nobody said how large it is.
    #[error("discovery: size key not found: put the number of members at {0}")]
    NoSize(String),
    /// Its size is no number of members.
    #[error("discovery: size key is bad: {0:?}")]
    BadSize(String),
    /// As many members came before.
    #[error("discovery: cluster is full")]
    Full,
    /// The other cluster refuses to answer.
    #[error("discovery: {0}")]
    Store(#[from] Error),
}

/// A member that came: when, under which key, and its name and URLs.
type Came = (i64, String, String);

impl Remote {
    /// Writes down a member, `NAME=URL,...`, and waits for the others. Returns all of them in that form.
    pub async fn discover(&self, token: &str, member_id: u64, own: &str) -> Result<String, DiscoveryError> {
        let folder = format!("/_etcd/registry/{token}");
        let size = self.size_of(format!("{folder}/_config/size")).await?;
        let (members, key) = (format!("{folder}/members/"), format!("{folder}/members/{member_id:x}"));
        first(self.came(&members).await?, size, &key).map_or(Ok(()), |found| found.map(drop))?;
        self.put(pb::PutRequest { key: key.clone().into(), value: own.to_owned().into(), ..Default::default() }).await?;
        loop {
            if let Some(found) = first(self.came(&members).await?, size, &key) {
                return found;
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    async fn size_of(&self, key: String) -> Result<usize, DiscoveryError> {
        let answer = self.range(pb::RangeRequest { key: key.clone().into(), ..Default::default() }).await?;
        let Some(found) = answer.kvs.first() else { return Err(DiscoveryError::NoSize(key)) };
        let text = String::from_utf8_lossy(&found.value).into_owned();
        text.parse().ok().filter(|size| *size > 0).ok_or(DiscoveryError::BadSize(text))
    }

    async fn came(&self, folder: &str) -> Result<Vec<Came>, Error> {
        let mut end = folder.as_bytes().to_vec();
        // The letter after the slash: all keys that begin with the folder.
        if let Some(last) = end.last_mut() {
            *last += 1;
        }
        let request = pb::RangeRequest { key: folder.to_owned().into(), range_end: end.into(), ..Default::default() };
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        let found = self.range(request).await?.kvs;
        Ok(found.into_iter().map(|kv| (kv.create_revision, text(&kv.key), text(&kv.value))).collect())
    }
}

/// Once enough have come: those that came first, or that the one with this key is not among them.
fn first(mut came: Vec<Came>, size: usize, own: &str) -> Option<Result<String, DiscoveryError>> {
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
    fn those_that_came_first_are_the_cluster() {
        let came = |members: &[(i64, &str)]| -> Vec<Came> {
            members.iter().map(|(revision, name)| (*revision, (*name).to_owned(), format!("{name}=http://{name}"))).collect()
        };
        assert_eq!(first(came(&[(7, "a")]), 2, "a"), None);
        let all = [(7, "a"), (9, "b"), (5, "c")];
        assert_eq!(first(came(&all), 2, "a"), Some(Ok("c=http://c,a=http://a".to_owned())));
        assert_eq!(first(came(&all), 2, "b"), Some(Err(DiscoveryError::Full)));
    }
}
