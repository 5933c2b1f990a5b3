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

/// The identity file's format version.
const VERSION: u32 = 1;
const FILE: &str = "identity";
/// Marker file that exists until the initial membership is in the log.
const BEGINNING: &str = "beginning";
/// Marker file that exists once the member has a log, which may be on another disk.
const LOGGING: &str = "logging";

/// A member's identity and its cluster's initial membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Begin {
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
pub fn read(data_dir: &Path) -> Result<Option<Begin>, StartError> {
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
    let is_whole = |identity: &wire_pb::Identity| {
        forms(identity.cluster_id, identity.member_id).contains(&stored)
    };
    let identity = wire_pb::Identity::decode(stored.as_slice())
        .ok()
        .filter(is_whole)
        .ok_or(StartError::Identity)?;
    Ok(Some(Begin {
        cluster_id: identity.cluster_id,
        member_id: identity.member_id,
        members: BTreeMap::new(),
    }))
}

/// The accepted encodings of the identity file: the current format, and the legacy format without a
/// checksum.
fn forms(cluster_id: u64, member_id: u64) -> [Vec<u8>; 2] {
    let bare = wire_pb::Identity { version: VERSION, cluster_id, member_id, checksum: None };
    let checksum = Some(crc32fast::hash(&bare.encode_to_vec()));
    [wire_pb::Identity { checksum, ..bare }, bare].map(|identity| identity.encode_to_vec())
}

/// Writes the identity of a member that bootstraps a cluster. Until [`begun`] is called, a restart
/// repeats the bootstrap.
pub fn begin(data_dir: &Path, begin: &Begin) -> Result<(), StartError> {
    // Persist the marker first. With only an identity, the member would wait for a cluster that is
    // never bootstrapped.
    let noted = note(data_dir, BEGINNING);
    noted.map_err(|source| StartError::Io {
        what: "cannot record that this member is bootstrapping".to_owned(),
        source,
    })?;
    write(data_dir, begin)
}

/// Records that the initial membership is in the log.
pub fn begun(data_dir: &Path) {
    // A leftover marker is harmless: repeating the bootstrap has no effect.
    drop(std::fs::remove_file(data_dir.join(BEGINNING)));
}

/// Records that the member has a log.
pub fn note_log(data_dir: &Path) -> Result<(), StartError> {
    let noted = note(data_dir, LOGGING);
    noted.map_err(|source| StartError::Io {
        what: "cannot record that this member has a log".to_owned(),
        source,
    })
}

/// Durably creates an empty marker file.
fn note(data_dir: &Path, name: &str) -> std::io::Result<()> {
    std::fs::write(data_dir.join(name), b"")?;
    std::fs::File::open(data_dir)?.sync_all()
}

/// Whether the member has ever had a log. Starting without that log would lose its vote and its
/// acknowledged entries.
#[must_use]
pub fn has_had_log(data_dir: &Path) -> bool {
    data_dir.join(LOGGING).exists()
}

/// The identity of a restarting member. Includes the initial members if the member stopped before
/// writing the initial membership to its log.
#[must_use]
pub fn again(options: &Options, identity: Begin) -> Begin {
    let begins = options.data_dir.join(BEGINNING).exists();
    let first = begins.then(|| of_new(options).ok()).flatten();
    let same = |first: &Begin| {
        (first.cluster_id, first.member_id) == (identity.cluster_id, identity.member_id)
    };
    first.filter(same).unwrap_or(identity)
}

/// Writes the identity atomically and durably.
pub fn write(data_dir: &Path, begin: &Begin) -> Result<(), StartError> {
    let [identity, _] = forms(begin.cluster_id, begin.member_id);
    let writing = || -> std::io::Result<()> {
        let temporary = data_dir.join("identity.new");
        std::fs::write(&temporary, &identity)?;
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
pub fn first_members(initial_cluster: &[(String, String)], token: &str) -> BTreeMap<u64, Peer> {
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
pub fn of_new(options: &Options) -> Result<Begin, StartError> {
    let urls: BTreeSet<&String> = options.initial_cluster.iter().map(|(_, url)| url).collect();
    if urls.len() < options.initial_cluster.len() {
        let all: Vec<_> =
            options.initial_cluster.iter().map(|(name, url)| format!("{name}={url}")).collect();
        return Err(StartError::Options(format!(
            "initial cluster {} has duplicate url",
            all.join(",")
        )));
    }
    let members = first_members(&options.initial_cluster, &options.initial_cluster_token);
    let mut mine = members.iter().filter(|(_, peer)| peer.name == options.name);
    let Some((member_id, peer)) = mine.next() else {
        let text = format!(
            "couldn't find local name {:?} in the initial cluster configuration",
            options.name
        );
        return Err(StartError::Options(text));
    };
    check_advertised(options, peer)?;
    Ok(Begin {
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
pub fn of_joining(
    options: &Options,
    running: &wire_pb::MembersResponse,
) -> Result<Begin, StartError> {
    let mut own: Vec<_> = match options.advertise_peer_urls.as_slice() {
        [] => options
            .initial_cluster
            .iter()
            .filter(|(name, _)| *name == options.name)
            .map(|(_, url)| url.clone())
            .collect(),
        urls => urls.to_vec(),
    };
    own.sort_unstable();
    let sorted = |member: &wire_pb::Member| {
        let mut urls = member.peer_urls.clone();
        urls.sort_unstable();
        urls
    };
    let listed = first_members(&options.initial_cluster, &options.initial_cluster_token).len();
    if listed != running.members.len() {
        return Err(StartError::Options(
            "error validating peerURLs: member count is unequal: --initial-cluster must list all \
             current members"
                .into(),
        ));
    }
    match running.members.iter().find(|member| sorted(member) == own) {
        Some(member) => Ok(Begin {
            cluster_id: running.cluster_id,
            member_id: member.id,
            members: BTreeMap::new(),
        }),
        None => Err(StartError::Options(format!(
            "error validating peerURLs: the cluster has no member at {}: add it first",
            own.join(",")
        ))),
    }
}

/// Whether a member that starts without data should join an existing cluster.
#[must_use]
pub fn joins(options: &Options) -> bool {
    options.initial_cluster_state == ClusterState::Existing
}

/// Computes a member ID from sorted peer URLs. `more` distinguishes members with the same URLs: it
/// is the cluster token, or the time at which the member was added.
#[must_use]
pub fn member_id(peer_urls: &[String], more: &str) -> u64 {
    hash(format!("{}{more}", peer_urls.concat()).as_bytes())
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
        let begin = of_new(&alone).unwrap();
        assert_eq!(
            (begin.member_id, begin.cluster_id),
            (0x8e9e_05c5_2164_694d, 0xcdf8_1819_4e3a_8c32)
        );

        let one = of_new(&options("a", &[("a", "http://a"), ("b", "http://b")])).unwrap();
        let other = of_new(&options("b", &[("b", "http://b"), ("a", "http://a")])).unwrap();
        assert_eq!(one.cluster_id, other.cluster_id);
        assert_ne!(one.member_id, other.member_id);
        let mut token = options("a", &[("a", "http://a"), ("b", "http://b")]);
        token.initial_cluster_token = "other".into();
        assert_ne!(of_new(&token).unwrap().cluster_id, one.cluster_id);
    }

    #[test]
    fn any_flipped_bit_in_identity_file_is_detected() {
        let directory = tempfile::tempdir().unwrap();
        let begin = of_new(&options("a", &[("a", "http://a")])).unwrap();
        let begin = Begin { members: BTreeMap::new(), ..begin };
        write(directory.path(), &begin).unwrap();
        let file = directory.path().join(FILE);
        let whole = std::fs::read(&file).unwrap();
        for bit in 0..whole.len() * 8 {
            let mut damaged = whole.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            std::fs::write(&file, damaged).unwrap();
            assert!(
                read(directory.path()).is_err_and(|error| error.to_string().contains("damaged")),
                "{bit}"
            );
        }
        let of_an_earlier_build = &whole[..whole.len() - 5];
        for stored in [&whole, of_an_earlier_build] {
            std::fs::write(&file, stored).unwrap();
            assert_eq!(read(directory.path()).unwrap().as_ref(), Some(&begin));
        }
    }

    #[test]
    fn two_members_cannot_have_the_same_url() {
        let error = of_new(&options("a", &[("a", "http://a"), ("b", "http://a")])).unwrap_err();
        assert!(
            error.to_string().contains("initial cluster a=http://a,b=http://a has duplicate url"),
            "{error}"
        );
    }

    #[test]
    fn member_must_be_listed_in_initial_cluster() {
        assert!(of_new(&options("c", &[("a", "http://a")])).is_err());
        let mut elsewhere = options("a", &[("a", "http://a")]);
        elsewhere.advertise_peer_urls = vec!["http://b".into()];
        assert!(of_new(&elsewhere).is_err());
        let two = of_new(&options("a", &[("a", "http://b"), ("a", "http://a")])).unwrap();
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
        let begin =
            of_joining(&options("b", &[("a", "http://a"), ("b", "http://b")]), &running).unwrap();
        assert_eq!(begin, Begin { cluster_id: 9, member_id: 2, members: BTreeMap::new() });
        assert!(
            of_joining(&options("c", &[("a", "http://a"), ("c", "http://c")]), &running).is_err(),
            "c is not a member"
        );
        assert!(
            of_joining(&options("b", &[("b", "http://b")]), &running).is_err(),
            "member a is missing from the initial cluster"
        );
    }

    #[test]
    fn identity_round_trips() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(read(directory.path()).unwrap(), None);
        let begin = Begin { cluster_id: 1, member_id: 2, members: BTreeMap::new() };
        write(directory.path(), &begin).unwrap();
        assert_eq!(read(directory.path()).unwrap(), Some(begin));
        std::fs::write(directory.path().join(FILE), b"\xff\xff").unwrap();
        assert!(read(directory.path()).is_err());
    }
}
