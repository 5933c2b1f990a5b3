//! A member's identity, written once when its data directory is initialized and only read
//! afterwards.
//!
//! The identity, and the initial members of a new cluster, are derived from the options and, for a
//! joining member, from the running cluster's member list. IDs are computed as in etcd, so that
//! runbooks, alerts and restored snapshots that refer to a member or cluster ID stay valid.
//! Invariant: a member never changes its identity, whatever options it is restarted with.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;

use kontiki_proto::kontiki::store::v1 as wire_pb;
use prost::Message;
use ring::digest;

use super::options::{ClusterState, Options};
use super::start::StartError;
use crate::raft::types::Peer;

// Released names, kept for backward compatibility.
#[doc(hidden)]
pub use self::{
    Identity as Begin, begin_bootstrap as begin, finish_bootstrap as begun,
    for_joining as of_joining, for_new_cluster as of_new, for_restart as again,
    initial_members as first_members, is_joining as joins, mark_has_log as note_log,
};

/// The identity file's format version.
const VERSION: u32 = 1;
const FILE: &str = "identity";
/// Marker file that exists until the initial membership is in the log.
const BOOTSTRAP_MARKER: &str = "beginning";
/// Marker file that exists once the member has a log, which may be on another disk.
const LOG_MARKER: &str = "logging";

/// A member's identity and its cluster's initial membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// ID of the cluster that the member belongs to.
    pub cluster_id: u64,
    /// This member's ID.
    pub member_id: u64,
    /// The initial members of a new cluster; empty for a member that joins or restarts.
    pub members: BTreeMap<u64, Peer>,
}

/// Reads the identity, if there is one.
///
/// # Errors
/// The file is corrupt, or is missing although the member has run. Starting as a new member would
/// reuse another member's vote, or migrate stale etcd data again.
pub fn read(data_dir: &Path) -> Result<Option<Identity>, StartError> {
    let stored = match std::fs::read(data_dir.join(FILE)) {
        Ok(stored) => stored,
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return if has_had_log(data_dir) { Err(StartError::Identity) } else { Ok(None) };
        }
        Err(source) => {
            return Err(StartError::Io {
                what: "cannot read this member's identity".to_owned(),
                source,
            });
        }
    };
    let is_valid = |identity: &wire_pb::Identity| {
        encodings(identity.cluster_id, identity.member_id).contains(&stored)
    };
    let identity = wire_pb::Identity::decode(stored.as_slice())
        .ok()
        .filter(is_valid)
        .ok_or(StartError::Identity)?;
    Ok(Some(Identity {
        cluster_id: identity.cluster_id,
        member_id: identity.member_id,
        members: BTreeMap::new(),
    }))
}

/// The accepted encodings of the identity file: the current format, and the legacy format without a
/// checksum.
fn encodings(cluster_id: u64, member_id: u64) -> [Vec<u8>; 2] {
    let bare = wire_pb::Identity { version: VERSION, cluster_id, member_id, checksum: None };
    let checksum = Some(crc32fast::hash(&bare.encode_to_vec()));
    [wire_pb::Identity { checksum, ..bare }, bare].map(|identity| identity.encode_to_vec())
}

/// Writes the identity of a member that bootstraps a cluster. Until [`finish_bootstrap`] is called,
/// a restart repeats the bootstrap.
pub fn begin_bootstrap(data_dir: &Path, identity: &Identity) -> Result<(), StartError> {
    // Persist the marker first. With only an identity, the member would wait for a cluster that is
    // never bootstrapped.
    let created = create_marker(data_dir, BOOTSTRAP_MARKER);
    created.map_err(|source| StartError::Io {
        what: "cannot record that this member is bootstrapping".to_owned(),
        source,
    })?;
    write(data_dir, identity)
}

/// Records that the initial membership is in the log.
pub fn finish_bootstrap(data_dir: &Path) {
    // A leftover marker is harmless: repeating the bootstrap has no effect.
    drop(std::fs::remove_file(data_dir.join(BOOTSTRAP_MARKER)));
}

/// Records that the member has a log.
pub fn mark_has_log(data_dir: &Path) -> Result<(), StartError> {
    let created = create_marker(data_dir, LOG_MARKER);
    created.map_err(|source| StartError::Io {
        what: "cannot record that this member has a log".to_owned(),
        source,
    })
}

/// Durably creates an empty marker file.
fn create_marker(data_dir: &Path, name: &str) -> std::io::Result<()> {
    std::fs::write(data_dir.join(name), b"")?;
    std::fs::File::open(data_dir)?.sync_all()
}

/// Whether the member has ever had a log. Starting without that log would lose its vote and its
/// acknowledged entries.
#[must_use]
pub fn has_had_log(data_dir: &Path) -> bool {
    data_dir.join(LOG_MARKER).exists()
}

/// The identity of a restarting member. Includes the initial members if the member stopped before
/// writing the initial membership to its log.
#[must_use]
pub fn for_restart(options: &Options, stored: Identity) -> Identity {
    let is_bootstrapping = options.data_dir.join(BOOTSTRAP_MARKER).exists();
    let initial = is_bootstrapping.then(|| for_new_cluster(options).ok()).flatten();
    let is_same = |initial: &Identity| {
        (initial.cluster_id, initial.member_id) == (stored.cluster_id, stored.member_id)
    };
    initial.filter(is_same).unwrap_or(stored)
}

/// Writes the identity atomically and durably.
pub fn write(data_dir: &Path, identity: &Identity) -> Result<(), StartError> {
    let [encoded, _] = encodings(identity.cluster_id, identity.member_id);
    let writing = || -> std::io::Result<()> {
        let temporary = data_dir.join("identity.new");
        std::fs::write(&temporary, &encoded)?;
        std::fs::File::open(&temporary)?.sync_all()?;
        std::fs::rename(&temporary, data_dir.join(FILE))?;
        std::fs::File::open(data_dir)?.sync_all()
    };
    writing().map_err(|source| StartError::Io {
        what: "cannot write this member's identity".to_owned(),
        source,
    })
}

/// The initial members of a cluster, by ID. A repeated name gives that member several URLs.
#[must_use]
pub fn initial_members(initial_cluster: &[(String, String)], token: &str) -> BTreeMap<u64, Peer> {
    let mut urls: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (name, url) in initial_cluster {
        urls.entry(name).or_default().push(url.clone());
    }
    let member = |(name, mut urls): (&str, Vec<String>)| {
        urls.sort_unstable();
        (member_id(&urls, token), Peer { name: name.to_owned(), urls, learner: false })
    };
    urls.into_iter().map(member).collect()
}

/// Derives the identity of a member of a new cluster.
pub fn for_new_cluster(options: &Options) -> Result<Identity, StartError> {
    let urls: BTreeSet<&String> = options.initial_cluster.iter().map(|(_, url)| url).collect();
    if urls.len() < options.initial_cluster.len() {
        let entries: Vec<_> =
            options.initial_cluster.iter().map(|(name, url)| format!("{name}={url}")).collect();
        return Err(StartError::Options(format!(
            "initial cluster {} has duplicate url",
            entries.join(",")
        )));
    }
    let members = initial_members(&options.initial_cluster, &options.initial_cluster_token);
    let mut local_members = members.iter().filter(|(_, peer)| peer.name == options.name);
    let Some((member_id, peer)) = local_members.next() else {
        let text = format!(
            "couldn't find local name {:?} in the initial cluster configuration",
            options.name
        );
        return Err(StartError::Options(text));
    };
    check_advertised(options, peer)?;
    Ok(Identity {
        cluster_id: cluster_id(members.keys()),
        member_id: *member_id,
        members: members.clone(),
    })
}

fn check_advertised(options: &Options, peer: &Peer) -> Result<(), StartError> {
    let mut advertised = options.advertise_peer_urls.clone();
    advertised.sort_unstable();
    if advertised.is_empty() || advertised == peer.urls {
        return Ok(());
    }
    let text = format!(
        "--initial-cluster has {}={} but --initial-advertise-peer-urls has {}",
        options.name,
        peer.urls.join(","),
        advertised.join(",")
    );
    Err(StartError::Options(text))
}

/// Finds a joining member's identity by matching its peer URLs against the running cluster's
/// members.
pub fn for_joining(
    options: &Options,
    running: &wire_pb::MembersResponse,
) -> Result<Identity, StartError> {
    let mut local_urls: Vec<_> = match options.advertise_peer_urls.as_slice() {
        [] => options
            .initial_cluster
            .iter()
            .filter(|(name, _)| *name == options.name)
            .map(|(_, url)| url.clone())
            .collect(),
        urls => urls.to_vec(),
    };
    local_urls.sort_unstable();
    let sorted = |member: &wire_pb::Member| {
        let mut urls = member.peer_urls.clone();
        urls.sort_unstable();
        urls
    };
    let listed_count =
        initial_members(&options.initial_cluster, &options.initial_cluster_token).len();
    if listed_count != running.members.len() {
        return Err(StartError::Options(
            "error validating peerURLs: member count is unequal: --initial-cluster must list all \
             current members"
                .into(),
        ));
    }
    match running.members.iter().find(|member| sorted(member) == local_urls) {
        Some(member) => Ok(Identity {
            cluster_id: running.cluster_id,
            member_id: member.id,
            members: BTreeMap::new(),
        }),
        None => Err(StartError::Options(format!(
            "error validating peerURLs: the cluster has no member at {}: add it first",
            local_urls.join(",")
        ))),
    }
}

/// Whether a member that starts without data should join an existing cluster.
#[must_use]
pub fn is_joining(options: &Options) -> bool {
    options.initial_cluster_state == ClusterState::Existing
}

/// Computes a member ID from sorted peer URLs. `salt` distinguishes members with the same URLs: it
/// is the cluster token, or the time at which the member was added.
#[must_use]
pub fn member_id(peer_urls: &[String], salt: &str) -> u64 {
    hash(format!("{}{salt}", peer_urls.concat()).as_bytes())
}

/// Computes a cluster ID from the initial member IDs.
fn cluster_id<'a>(members: impl Iterator<Item = &'a u64>) -> u64 {
    hash(&members.flat_map(|id| id.to_be_bytes()).collect::<Vec<u8>>())
}

/// The first eight bytes of the SHA-1 digest. Not used for security.
fn hash(bytes: &[u8]) -> u64 {
    let digest = digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, bytes);
    // Zero means "no member" in etcd's messages.
    digest.as_ref().first_chunk().map_or(1, |first| u64::from_be_bytes(*first)).max(1)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::net::SocketAddr;

    fn options(name: &str, cluster: &[(&str, &str)]) -> Options {
        let nowhere = SocketAddr::from(([127, 0, 0, 1], 0));
        let mut options = Options::new(name, "unused".into(), nowhere, nowhere);
        options.initial_cluster =
            cluster.iter().map(|(name, url)| ((*name).to_owned(), (*url).to_owned())).collect();
        options
    }

    #[test]
    fn member_and_cluster_ids_match_etcd() {
        let mut alone = options("default", &[("default", "http://localhost:2380")]);
        alone.initial_cluster_token = "etcd-cluster".into();
        let identity = for_new_cluster(&alone).unwrap();
        assert_eq!(
            (identity.member_id, identity.cluster_id),
            (0x8e9e_05c5_2164_694d, 0xcdf8_1819_4e3a_8c32)
        );

        let one = for_new_cluster(&options("a", &[("a", "http://a"), ("b", "http://b")])).unwrap();
        let other =
            for_new_cluster(&options("b", &[("b", "http://b"), ("a", "http://a")])).unwrap();
        assert_eq!(one.cluster_id, other.cluster_id);
        assert_ne!(one.member_id, other.member_id);
        let mut token = options("a", &[("a", "http://a"), ("b", "http://b")]);
        token.initial_cluster_token = "other".into();
        assert_ne!(for_new_cluster(&token).unwrap().cluster_id, one.cluster_id);
    }

    #[test]
    fn any_flipped_bit_in_identity_file_is_detected() {
        let directory = tempfile::tempdir().unwrap();
        let identity = for_new_cluster(&options("a", &[("a", "http://a")])).unwrap();
        let identity = Identity { members: BTreeMap::new(), ..identity };
        write(directory.path(), &identity).unwrap();
        let file = directory.path().join(FILE);
        let intact = std::fs::read(&file).unwrap();
        for bit in 0..intact.len() * 8 {
            let mut damaged = intact.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            std::fs::write(&file, damaged).unwrap();
            assert!(
                read(directory.path()).is_err_and(|error| error.to_string().contains("damaged")),
                "{bit}"
            );
        }
        let legacy = &intact[..intact.len() - 5];
        for stored in [&intact, legacy] {
            std::fs::write(&file, stored).unwrap();
            assert_eq!(read(directory.path()).unwrap().as_ref(), Some(&identity));
        }
    }

    #[test]
    fn two_members_cannot_have_the_same_url() {
        let error =
            for_new_cluster(&options("a", &[("a", "http://a"), ("b", "http://a")])).unwrap_err();
        assert!(
            error.to_string().contains("initial cluster a=http://a,b=http://a has duplicate url"),
            "{error}"
        );
    }

    #[test]
    fn member_must_be_listed_in_initial_cluster() {
        assert!(for_new_cluster(&options("c", &[("a", "http://a")])).is_err());
        let mut elsewhere = options("a", &[("a", "http://a")]);
        elsewhere.advertise_peer_urls = vec!["http://b".into()];
        assert!(for_new_cluster(&elsewhere).is_err());
        let two = for_new_cluster(&options("a", &[("a", "http://b"), ("a", "http://a")])).unwrap();
        assert_eq!(two.members[&two.member_id].urls, ["http://a", "http://b"]);
    }

    #[test]
    fn joining_member_uses_the_id_assigned_by_the_cluster() {
        let member = |id, url: &str| wire_pb::Member {
            id,
            peer_urls: vec![url.to_owned()],
            ..Default::default()
        };
        let running = wire_pb::MembersResponse {
            cluster_id: 9,
            members: vec![member(1, "http://a"), member(2, "http://b")],
        };
        let identity =
            for_joining(&options("b", &[("a", "http://a"), ("b", "http://b")]), &running).unwrap();
        assert_eq!(identity, Identity { cluster_id: 9, member_id: 2, members: BTreeMap::new() });
        assert!(
            for_joining(&options("c", &[("a", "http://a"), ("c", "http://c")]), &running).is_err(),
            "c is not a member"
        );
        assert!(
            for_joining(&options("b", &[("b", "http://b")]), &running).is_err(),
            "member a is missing from the initial cluster"
        );
    }

    #[test]
    fn identity_round_trips() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(read(directory.path()).unwrap(), None);
        let identity = Identity { cluster_id: 1, member_id: 2, members: BTreeMap::new() };
        write(directory.path(), &identity).unwrap();
        assert_eq!(read(directory.path()).unwrap(), Some(identity));
        std::fs::write(directory.path().join(FILE), b"\xff\xff").unwrap();
        assert!(read(directory.path()).is_err());
    }
}
