//! Tracks which pods may use an image that is already on the node.
//!
//! An image that was pulled anonymously or imported is available to every pod. An image that was
//! pulled with credentials is available to pods with matching credentials; any other pod must pull
//! it again, so that the registry authorizes it.
//!
//! <https://kubernetes.io/docs/concepts/containers/images/#ensureimagepullcredentialverification>

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::verification::Verification;
use crate::{disk, runtime::RegistryAuth};

const FILE: &str = "image_access.json";

/// The stored fingerprint of registry credentials.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Credential {
    /// UID of the source Secret. Credentials rotated within the same Secret still match.
    secret: String,
    hash: String,
}

impl Credential {
    /// Fingerprints credentials from the Secret with the UID `secret`.
    pub fn new(secret: &str, auth: &RegistryAuth) -> Self {
        // The length prefix makes the boundary between username and password unambiguous.
        let mut text = format!("{}:{}{}", auth.username.len(), auth.username, auth.password);
        // Hashes are persisted, so the hash input must stay the same for credentials that have no
        // token.
        if !auth.identity_token.is_empty() || !auth.registry_token.is_empty() {
            text = format!("tokens {:?} {:?} {text}", auth.identity_token, auth.registry_token);
        }
        Self { secret: secret.to_owned(), hash: hex::encode(Sha256::digest(text)) }
    }

    fn is_as_good_as(&self, other: &Self) -> bool {
        self.hash == other.hash || self.secret == other.secret
    }
}

/// The access rights to an image under one of its names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Users {
    /// The image was pulled anonymously.
    anybody: bool,
    credentials: BTreeSet<Credential>,
}

/// Pull records. An image without a record is available to all pods, unless verification is
/// required.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Records {
    /// By image ID, then by name without the tag.
    pulled: BTreeMap<String, BTreeMap<String, Users>>,
    /// The previous records were lost, so an unlisted image may be private.
    #[serde(default)]
    are_lost: bool,
}

impl Records {
    /// Whether a pod with `credentials` for the image's registry may use the image. A name without
    /// a pull record is open to all pods, unless the name is empty (a reference by ID) and the
    /// image has records under other names. If `proof` is set or the records were lost, a matching
    /// pull record is always required.
    fn allow(&self, name: &str, id: &str, credentials: &[Credential], proof: bool) -> bool {
        let proof = proof || self.are_lost;
        let Some(names) = self.pulled.get(id) else { return !proof };
        names.get(name).map_or(!proof && !name.is_empty(), |users| {
            let knows =
                |own: &Credential| users.credentials.iter().any(|known| known.is_as_good_as(own));
            users.anybody || credentials.iter().any(knows)
        })
    }

    fn arrived(&mut self, name: &str, id: &str, with: Option<Credential>, proof: bool) {
        // An unlisted image is available to all pods, unless verification is required.
        let is_listed = self.pulled.get(id).is_some_and(|names| names.contains_key(name));
        if with.is_some() || is_listed || proof || self.are_lost {
            let users =
                self.pulled.entry(id.to_owned()).or_default().entry(name.to_owned()).or_default();
            users.anybody |= with.is_none();
            users.credentials.extend(with);
        }
    }
}

/// Access control for the node's images.
pub struct ImageAccess {
    file: PathBuf,
    verification: Verification,
    records: Mutex<Records>,
    /// Images that are recorded but still being pulled. Their records must not be pruned.
    coming: Mutex<BTreeSet<String>>,
}

impl ImageAccess {
    /// Loads the records from `directory`. If they are corrupt, pods must pull each image again,
    /// because private images would otherwise become available to all.
    pub fn open(directory: &Path, verification: Verification) -> io::Result<Self> {
        let file = directory.join(FILE);
        let records = match disk::read(&file) {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof
                ) =>
            {
                tracing::error!(
                    file = %file.display(), %error,
                    "the image access records are corrupt, so pods must pull their images again; \
                     to let all pods use all images, remove the file and restart"
                );
                Records { are_lost: true, ..Records::default() }
            }
            read => read?.unwrap_or_default(),
        };
        Ok(Self { records: Mutex::new(records), coming: Mutex::default(), verification, file })
    }

    /// Whether every pod may use an image.
    pub fn is_for_all(&self, name: &str, id: &str) -> bool {
        self.allow(name, id, &[])
    }

    /// Whether a pod with these credentials may use an image.
    pub fn allow(&self, name: &str, id: &str, credentials: &[Credential]) -> bool {
        self.verification.trusts(name)
            || self.records.lock().allow(name, id, credentials, self.verification.wants_proof())
    }

    /// Records a pull with credentials. Must be called before the image becomes visible, so that a
    /// pod without credentials can never use it.
    pub fn record_authenticated_pull(
        &self,
        name: &str,
        id: &str,
        with: Credential,
    ) -> io::Result<()> {
        let mut coming = self.coming.lock();
        coming.insert(id.to_owned());
        self.change(|records| {
            records.arrived(name, id, Some(with), self.verification.wants_proof())
        })
    }

    pub fn record_anonymous_pull(&self, name: &str, id: &str) -> io::Result<()> {
        self.change(|records| records.arrived(name, id, None, self.verification.wants_proof()))
    }

    /// The IDs of images that have pull records.
    pub fn private(&self) -> Vec<String> {
        self.records.lock().pulled.keys().cloned().collect()
    }

    /// Removes the records of images in `known` that have been deleted.
    pub fn forget(&self, known: &[String], is_there: impl Fn(&str) -> bool) -> io::Result<()> {
        let mut coming = self.coming.lock();
        let is_gone = |id: &String| known.contains(id) && !coming.contains(id) && !is_there(id);
        let forgotten = self.change(|records| records.pulled.retain(|id, _| !is_gone(id)));
        coming.retain(|id| !is_there(id));
        forgotten
    }

    /// Applies a change only if it can be persisted.
    fn change(&self, change: impl FnOnce(&mut Records)) -> io::Result<()> {
        let mut records = self.records.lock();
        let mut next = records.clone();
        change(&mut next);
        if next != *records {
            disk::replace(&self.file, &next)?;
            *records = next;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;

    use super::*;

    const NAME: &str = "example.com/private";

    fn credential(secret: &str, password: &str) -> Credential {
        Credential::new(secret, &RegistryAuth::login("u", password))
    }

    fn open(directory: &tempfile::TempDir) -> io::Result<ImageAccess> {
        ImageAccess::open(directory.path(), Verification::default())
    }

    #[test]
    fn private_image_requires_matching_credentials() {
        let directory = tempfile::tempdir().unwrap();
        let access = open(&directory).unwrap();
        assert!(access.is_for_all(NAME, "1"), "it was never pulled with credentials");
        access.record_authenticated_pull(NAME, "1", credential("a", "x")).unwrap();
        let access = open(&directory).unwrap();
        assert!(!access.is_for_all(NAME, "1"));
        for (own, may) in [
            (credential("a", "renewed"), true),
            (credential("b", "x"), true),
            (credential("b", "y"), false),
        ] {
            assert_eq!(access.allow(NAME, "1", std::slice::from_ref(&own)), may, "{own:?}");
        }
        assert!(
            access.is_for_all("example.com/public", "1"),
            "a name that was never pulled with credentials stays public"
        );
        assert!(!access.is_for_all("", "1"), "a reference by image ID does not bypass the check");
        access.record_anonymous_pull(NAME, "1").unwrap();
        assert!(access.is_for_all(NAME, "1"), "the registry allows anonymous pulls");
        access.forget(&access.private(), |_| true).unwrap();
        access.forget(&access.private(), |_| false).unwrap();
        assert_eq!(*access.records.lock(), Records::default());
    }

    #[test]
    fn tokens_distinguish_credentials() {
        let identity = |token: &str| RegistryAuth {
            identity_token: token.into(),
            ..RegistryAuth::login("u", "")
        };
        let bearer = RegistryAuth { registry_token: "x".into(), ..RegistryAuth::login("u", "") };
        let known = Credential::new("a", &identity("x"));
        assert!(known.is_as_good_as(&Credential::new("b", &identity("x"))));
        assert!(
            [identity("y"), identity(""), bearer]
                .iter()
                .all(|other| !known.is_as_good_as(&Credential::new("b", other)))
        );
        assert_eq!(
            credential("a", "x").hash,
            hex::encode(Sha256::digest("1:ux")),
            "the format of stored hashes"
        );
    }

    #[test]
    fn image_stays_private_if_the_kubelet_exits_during_its_pull() {
        let directory = tempfile::tempdir().unwrap();
        open(&directory)
            .unwrap()
            .record_authenticated_pull(NAME, "1", credential("a", "x"))
            .unwrap();
        let access = open(&directory).unwrap();
        assert!(!access.is_for_all(NAME, "1") && access.is_for_all("example.com/other", "2"));
    }

    #[test]
    fn record_of_a_pull_in_progress_is_not_pruned() {
        let directory = tempfile::tempdir().unwrap();
        let access = open(&directory).unwrap();
        access.record_authenticated_pull(NAME, "1", credential("a", "x")).unwrap();
        for (is_there, is_known) in [(false, true), (true, true), (false, false)] {
            access.forget(&access.private(), |_| is_there).unwrap();
            assert_eq!(!access.is_for_all(NAME, "1"), is_known);
        }
    }

    #[test]
    fn corrupt_records_make_every_image_private() {
        let directory = tempfile::tempdir().unwrap();
        for damaged in ["", "{\"pulled\":", "\0\0\0"] {
            fs::write(directory.path().join(FILE), damaged).unwrap();
            let access = open(&directory).unwrap();
            assert!(!access.is_for_all(NAME, "1"));
            access.record_anonymous_pull(NAME, "1").unwrap();
            let access = open(&directory).unwrap();
            assert!(
                access.is_for_all(NAME, "1") && !access.is_for_all(NAME, "2"),
                "the anonymous pull and the loss of the records are both persisted"
            );
        }
    }

    #[test]
    fn verification_policy_decides_whether_a_pull_record_is_required() {
        let directory = tempfile::tempdir().unwrap();
        let access = ImageAccess::open(directory.path(), Verification::All).unwrap();
        assert!(!access.is_for_all(NAME, "1"), "an image without a pull record must be verified");
        access.record_anonymous_pull(NAME, "1").unwrap();
        assert!(access.is_for_all(NAME, "1") && !access.is_for_all("example.com/other", "1"));
        let access = ImageAccess::open(directory.path(), Verification::Never).unwrap();
        access.record_authenticated_pull(NAME, "2", credential("a", "x")).unwrap();
        assert!(access.is_for_all(NAME, "2"));
    }
}
