//! `imagePullCredentialsVerificationPolicy`: the images for which a pod must prove that it could
//! pull them itself.
//!
//! <https://kubernetes.io/docs/concepts/containers/images/#ensureimagepullcredentialverification>

use super::name;

/// Selects the images already on the node that require credential verification.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Verification {
    /// Any pod may use any image.
    Never,
    /// Verifies images that the kubelet pulled. Preloaded images are available to all pods.
    #[default]
    Pulled,
    /// Verifies all images except those listed: names without a tag, or prefixes that end in a
    /// slash.
    AllExcept(Vec<String>),
    /// Verifies all images, including preloaded ones.
    All,
}

/// An invalid verification policy or allowlist.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum VerificationError {
    #[error(
        "must be NeverVerify, NeverVerifyPreloadedImages, NeverVerifyAllowlistedImages or \
         AlwaysVerify"
    )]
    UnknownPolicy,
    #[error("requires the policy NeverVerifyAllowlistedImages")]
    UnusedAllowlist,
    #[error("{0:?} names no registry")]
    NoRegistry(String),
    /// Holds the message of the image name parser.
    #[error("{0}")]
    InvalidImageName(String),
    #[error("{0:?} has a tag or a digest")]
    HasTagOrDigest(String),
}

impl VerificationError {
    /// The KubeletConfiguration field that has the invalid value.
    #[must_use]
    pub fn field(&self) -> &'static str {
        match self {
            Self::UnknownPolicy => "imagePullCredentialsVerificationPolicy",
            _ => "preloadedImagesVerificationAllowlist",
        }
    }
}

impl Verification {
    /// Parses `imagePullCredentialsVerificationPolicy` and `preloadedImagesVerificationAllowlist`.
    pub fn parse(policy: Option<&str>, allowlist: &[String]) -> Result<Self, VerificationError> {
        let policy = match policy {
            Some("NeverVerifyAllowlistedImages") => {
                return allowlist
                    .iter()
                    .map(|pattern| parse_pattern(pattern))
                    .collect::<Result<_, _>>()
                    .map(Self::AllExcept);
            }
            None | Some("" | "NeverVerifyPreloadedImages") => Self::Pulled,
            Some("NeverVerify") => Self::Never,
            Some("AlwaysVerify") => Self::All,
            Some(_) => return Err(VerificationError::UnknownPolicy),
        };
        if allowlist.is_empty() {
            return Ok(policy);
        }
        Err(VerificationError::UnusedAllowlist)
    }

    /// The policy's name.
    #[must_use]
    pub fn policy_name(&self) -> &'static str {
        match self {
            Self::Never => "NeverVerify",
            Self::Pulled => "NeverVerifyPreloadedImages",
            Self::AllExcept(_) => "NeverVerifyAllowlistedImages",
            Self::All => "AlwaysVerify",
        }
    }

    /// Whether the image `name` (without a tag) is exempt from verification.
    #[must_use]
    pub fn is_exempt(&self, name: &str) -> bool {
        let matches = |allowlist: &String| {
            name == allowlist || allowlist.ends_with('/') && name.starts_with(allowlist.as_str())
        };
        match self {
            Self::Never => true,
            Self::Pulled | Self::All => false,
            Self::AllExcept(allowlist) => allowlist.iter().any(matches),
        }
    }

    /// Whether access to an image without a pull record is denied.
    #[must_use]
    pub fn requires_pull_record(&self) -> bool {
        matches!(self, Self::AllExcept(_) | Self::All)
    }
}

/// Converts an allowlist pattern to a normalized name or prefix.
fn parse_pattern(pattern: &str) -> Result<String, VerificationError> {
    if let Some(prefix) = pattern.strip_suffix('*').filter(|prefix| prefix.ends_with('/')) {
        let is_invalid = prefix.len() == 1 || prefix.contains(['*', ' ']);
        return if is_invalid {
            Err(VerificationError::NoRegistry(pattern.to_owned()))
        } else {
            Ok(prefix.to_owned())
        };
    }
    let reference = name::parse(pattern)
        .map_err(|error| VerificationError::InvalidImageName(error.to_string()))?;
    if pattern.rsplit('/').next().is_some_and(|last| last.contains([':', '@'])) {
        return Err(VerificationError::HasTagOrDigest(pattern.to_owned()));
    }
    Ok(name::repository(&reference))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allowlist_matches_image_names_and_prefixes() {
        let read = |policy: &str, allowlist: &[&str]| {
            Verification::parse(
                Some(policy),
                &allowlist.iter().map(|pattern| (*pattern).to_owned()).collect::<Vec<_>>(),
            )
        };
        let allowlist = read("NeverVerifyAllowlistedImages", &["nginx", "example.com/base/*"])
            .unwrap_or_default();
        for (name, trusted) in [
            ("docker.io/library/nginx", true),
            ("example.com/base/a", true),
            ("example.com/other", false),
            ("", false),
        ] {
            assert_eq!(allowlist.is_exempt(name), trusted, "{name}");
        }
        assert_eq!(Verification::parse(None, &[]), Ok(Verification::Pulled));
        for (policy, allowlist) in [("Sometimes", &[][..]), ("AlwaysVerify", &["nginx"])] {
            assert!(read(policy, allowlist).is_err(), "{policy}");
        }
        for pattern in ["nginx:1", "/*", "a*", "example.com/*/*"] {
            assert!(read("NeverVerifyAllowlistedImages", &[pattern]).is_err(), "{pattern}");
        }
    }
}
