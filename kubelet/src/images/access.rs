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
use crate::{disk, lasting_failures, runtime::RegistryAuth};

const FILE: &str = "image_access.json";

/// The stored fingerprint of registry credentials.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Credential {
    /// UID of the source Secret. Credentials rotated within the same Secret still match.
    #[serde(rename = "secret")]
    secret_uid: String,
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
        Self { secret_uid: secret.to_owned(), hash: hex::encode(Sha256::digest(text)) }
    }

    fn matches(&self, other: &Self) -> bool {
        self.hash == other.hash || self.secret_uid == other.secret_uid
    }
}

/// The access rights to an image under one of its names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct AccessRights {
    /// The image was pulled anonymously.
    #[serde(rename = "anybody")]
    is_public: bool,
    credentials: BTreeSet<Credential>,
}

/// Pull records. An image without a record is available to all pods, unless verification is
/// required.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Records {
    /// By image ID, then by name without the tag.
    pulled: BTreeMap<String, BTreeMap<String, AccessRights>>,
    /// The previous records were lost, so an unlisted image may be private.
    #[serde(default, rename = "are_lost")]
    is_corrupt: bool,
}

impl Records {
    /// Whether a pod with `credentials` for the image's registry may use the image. A name without
    /// a pull record is open to all pods, unless the name is empty (a reference by ID) and the
    /// image has records under other names. If `requires_record` is set or the records were lost, a
    /// matching pull record is always required.
    fn allows(
        &self,
        name: &str,
        id: &str,
        credentials: &[Credential],
        requires_record: bool,
    ) -> bool {
        let requires_record = requires_record || self.is_corrupt;
        let Some(names) = self.pulled.get(id) else { return !requires_record };
        names.get(name).map_or(!requires_record && !name.is_empty(), |rights| {
            let has_access = |credential: &Credential| {
                rights.credentials.iter().any(|recorded| recorded.matches(credential))
            };
            rights.is_public || credentials.iter().any(has_access)
        })
    }

    fn record_pull(
        &mut self,
        name: &str,
        id: &str,
        credential: Option<Credential>,
        requires_record: bool,
    ) {
        // An unlisted image is available to all pods, unless verification is required.
        let has_record = self.pulled.get(id).is_some_and(|names| names.contains_key(name));
        if credential.is_some() || has_record || requires_record || self.is_corrupt {
            let rights =
                self.pulled.entry(id.to_owned()).or_default().entry(name.to_owned()).or_default();
            rights.is_public |= credential.is_none();
            rights.credentials.extend(credential);
        }
    }
}

/// Access control for the node's images.
pub struct ImageAccess {
    file: PathBuf,
    verification: Verification,
    records: Mutex<Records>,
    /// Images that are recorded but still being pulled. Their records must not be pruned.
    pulls_in_progress: Mutex<BTreeSet<String>>,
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
                lasting_failures::IMAGE_ACCESS.fail(&file.to_string_lossy(), &error);
                tracing::error!(
                    file = %file.display(), %error,
                    "the image access records are corrupt, so pods must pull their images again; \
                     to let all pods use all images, remove the file and restart"
                );
                Records { is_corrupt: true, ..Records::default() }
            }
            result => result?.unwrap_or_default(),
        };
        Ok(Self {
            records: Mutex::new(records),
            pulls_in_progress: Mutex::default(),
            verification,
            file,
        })
    }

    /// Whether every pod may use an image.
    pub fn is_public(&self, name: &str, id: &str) -> bool {
        self.allows(name, id, &[])
    }

    /// Whether a pod with these credentials may use an image.
    pub fn allows(&self, name: &str, id: &str, credentials: &[Credential]) -> bool {
        self.verification.is_exempt(name)
            || self.records.lock().allows(
                name,
                id,
                credentials,
                self.verification.requires_pull_record(),
            )
    }

    /// Records a pull with credentials. Must be called before the image becomes visible, so that a
    /// pod without credentials can never use it.
    pub fn record_authenticated_pull(
        &self,
        name: &str,
        id: &str,
        credential: Credential,
    ) -> io::Result<()> {
        let mut pulls_in_progress = self.pulls_in_progress.lock();
        pulls_in_progress.insert(id.to_owned());
        self.update(|records| {
            records.record_pull(
                name,
                id,
                Some(credential),
                self.verification.requires_pull_record(),
            );
        })
    }

    pub fn record_anonymous_pull(&self, name: &str, id: &str) -> io::Result<()> {
        self.update(|records| {
            records.record_pull(name, id, None, self.verification.requires_pull_record());
        })
    }

    /// The IDs of images that have pull records.
    pub fn recorded_ids(&self) -> Vec<String> {
        self.records.lock().pulled.keys().cloned().collect()
    }

    /// Removes the records of images in `recorded` that have been deleted.
    pub fn prune(&self, recorded: &[String], exists: impl Fn(&str) -> bool) -> io::Result<()> {
        let mut pulls_in_progress = self.pulls_in_progress.lock();
        let is_deleted =
            |id: &String| recorded.contains(id) && !pulls_in_progress.contains(id) && !exists(id);
        let result = self.update(|records| records.pulled.retain(|id, _| !is_deleted(id)));
        pulls_in_progress.retain(|id| !exists(id));
        result
    }

    /// Applies a change only if it can be persisted.
    fn update(&self, change: impl FnOnce(&mut Records)) -> io::Result<()> {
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
        assert!(access.is_public(NAME, "1"), "it was never pulled with credentials");
        access.record_authenticated_pull(NAME, "1", credential("a", "x")).unwrap();
        let access = open(&directory).unwrap();
        assert!(!access.is_public(NAME, "1"));
        for (matching, may) in [
            (credential("a", "renewed"), true),
            (credential("b", "x"), true),
            (credential("b", "y"), false),
        ] {
            assert_eq!(
                access.allows(NAME, "1", std::slice::from_ref(&matching)),
                may,
                "{matching:?}"
            );
        }
        assert!(
            access.is_public("example.com/public", "1"),
            "a name that was never pulled with credentials stays public"
        );
        assert!(!access.is_public("", "1"), "a reference by image ID does not bypass the check");
        access.record_anonymous_pull(NAME, "1").unwrap();
        assert!(access.is_public(NAME, "1"), "the registry allows anonymous pulls");
        access.prune(&access.recorded_ids(), |_| true).unwrap();
        access.prune(&access.recorded_ids(), |_| false).unwrap();
        assert_eq!(*access.records.lock(), Records::default());
    }

    #[test]
    fn tokens_distinguish_credentials() {
        let identity = |token: &str| RegistryAuth {
            identity_token: token.into(),
            ..RegistryAuth::login("u", "")
        };
        let bearer = RegistryAuth { registry_token: "x".into(), ..RegistryAuth::login("u", "") };
        let recorded = Credential::new("a", &identity("x"));
        assert!(recorded.matches(&Credential::new("b", &identity("x"))));
        assert!(
            [identity("y"), identity(""), bearer]
                .iter()
                .all(|other| !recorded.matches(&Credential::new("b", other)))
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
        assert!(!access.is_public(NAME, "1") && access.is_public("example.com/other", "2"));
    }

    #[test]
    fn record_of_a_pull_in_progress_is_not_pruned() {
        let directory = tempfile::tempdir().unwrap();
        let access = open(&directory).unwrap();
        access.record_authenticated_pull(NAME, "1", credential("a", "x")).unwrap();
        for (exists, is_known) in [(false, true), (true, true), (false, false)] {
            access.prune(&access.recorded_ids(), |_| exists).unwrap();
            assert_eq!(!access.is_public(NAME, "1"), is_known);
        }
    }

    #[test]
    fn corrupt_records_make_every_image_private() {
        let directory = tempfile::tempdir().unwrap();
        for damaged in ["", "{\"pulled\":", "\0\0\0"] {
            fs::write(directory.path().join(FILE), damaged).unwrap();
            let access = open(&directory).unwrap();
            assert!(!access.is_public(NAME, "1"));
            access.record_anonymous_pull(NAME, "1").unwrap();
            let access = open(&directory).unwrap();
            assert!(
                access.is_public(NAME, "1") && !access.is_public(NAME, "2"),
                "the anonymous pull and the loss of the records are both persisted"
            );
        }
    }

    #[test]
    fn verification_policy_decides_whether_a_pull_record_is_required() {
        let directory = tempfile::tempdir().unwrap();
        let access = ImageAccess::open(directory.path(), Verification::All).unwrap();
        assert!(!access.is_public(NAME, "1"), "an image without a pull record must be verified");
        access.record_anonymous_pull(NAME, "1").unwrap();
        assert!(access.is_public(NAME, "1") && !access.is_public("example.com/other", "1"));
        let access = ImageAccess::open(directory.path(), Verification::Never).unwrap();
        access.record_authenticated_pull(NAME, "2", credential("a", "x")).unwrap();
        assert!(access.is_public(NAME, "2"));
    }
}
