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
    AllBut(Vec<String>),
    /// Verifies all images, including preloaded ones.
    All,
}

impl Verification {
    /// Parses `imagePullCredentialsVerificationPolicy` and `preloadedImagesVerificationAllowlist`.
    pub fn read(policy: Option<&str>, listed: &[String]) -> Result<Self, (&'static str, String)> {
        let wrong = |why: String| ("preloadedImagesVerificationAllowlist", why);
        let policy = match policy {
            Some("NeverVerifyAllowlistedImages") => {
                return listed
                    .iter()
                    .map(|pattern| read(pattern))
                    .collect::<Result<_, _>>()
                    .map(Self::AllBut)
                    .map_err(wrong);
            }
            None | Some("" | "NeverVerifyPreloadedImages") => Self::Pulled,
            Some("NeverVerify") => Self::Never,
            Some("AlwaysVerify") => Self::All,
            Some(_) => {
                let known = "must be NeverVerify, NeverVerifyPreloadedImages, \
                             NeverVerifyAllowlistedImages or AlwaysVerify";
                return Err(("imagePullCredentialsVerificationPolicy", known.to_owned()));
            }
        };
        if listed.is_empty() {
            return Ok(policy);
        }
        Err(wrong("requires the policy NeverVerifyAllowlistedImages".to_owned()))
    }

    /// The policy's name.
    #[must_use]
    pub fn policy(&self) -> &'static str {
        match self {
            Self::Never => "NeverVerify",
            Self::Pulled => "NeverVerifyPreloadedImages",
            Self::AllBut(_) => "NeverVerifyAllowlistedImages",
            Self::All => "AlwaysVerify",
        }
    }

    /// Whether the image `name` (without a tag) is exempt from verification.
    #[must_use]
    pub fn trusts(&self, name: &str) -> bool {
        let matches = |listed: &String| {
            name == listed || listed.ends_with('/') && name.starts_with(listed.as_str())
        };
        match self {
            Self::Never => true,
            Self::Pulled | Self::All => false,
            Self::AllBut(listed) => listed.iter().any(matches),
        }
    }

    /// Whether access to an image without a pull record is denied.
    #[must_use]
    pub fn wants_proof(&self) -> bool {
        matches!(self, Self::AllBut(_) | Self::All)
    }
}

/// Converts an allowlist pattern to a normalized name or prefix.
fn read(pattern: &str) -> Result<String, String> {
    if let Some(beginning) = pattern.strip_suffix('*').filter(|beginning| beginning.ends_with('/'))
    {
        let is_wrong = beginning.len() == 1 || beginning.contains(['*', ' ']);
        return if is_wrong {
            Err(format!("{pattern:?} names no registry"))
        } else {
            Ok(beginning.to_owned())
        };
    }
    let reference = name::parse(pattern).map_err(|error| error.to_string())?;
    if pattern.rsplit('/').next().is_some_and(|last| last.contains([':', '@'])) {
        return Err(format!("{pattern:?} has a tag or a digest"));
    }
    Ok(name::repository(&reference))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allowlist_matches_image_names_and_prefixes() {
        let read = |policy: &str, listed: &[&str]| {
            Verification::read(
                Some(policy),
                &listed.iter().map(|pattern| (*pattern).to_owned()).collect::<Vec<_>>(),
            )
        };
        let listed = read("NeverVerifyAllowlistedImages", &["nginx", "example.com/base/*"])
            .unwrap_or_default();
        for (name, trusted) in [
            ("docker.io/library/nginx", true),
            ("example.com/base/a", true),
            ("example.com/other", false),
            ("", false),
        ] {
            assert_eq!(listed.trusts(name), trusted, "{name}");
        }
        assert_eq!(Verification::read(None, &[]), Ok(Verification::Pulled));
        for (policy, listed) in [("Sometimes", &[][..]), ("AlwaysVerify", &["nginx"])] {
            assert!(read(policy, listed).is_err(), "{policy}");
        }
        for pattern in ["nginx:1", "/*", "a*", "example.com/*/*"] {
            assert!(read("NeverVerifyAllowlistedImages", &[pattern]).is_err(), "{pattern}");
        }
    }
}
