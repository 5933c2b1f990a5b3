//! `imagePullCredentialsVerificationPolicy`: the images for which a pod must prove that it could pull them itself.
//!
//! <https://kubernetes.io/docs/concepts/containers/images/#ensureimagepullcredentialverification>

use super::name;

/// When an image that is there is not simply taken.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Verification {
    /// Whoever names an image may use it.
    Never,
    /// Images that the kubelet has pulled are looked at, those that were brought otherwise are for all.
    #[default]
    Pulled,
    /// All are looked at but these: names without tag, or beginnings of them that end in a slash.
    AllBut(Vec<String>),
    /// All are looked at, however they came.
    All,
}

impl Verification {
    /// Reads `imagePullCredentialsVerificationPolicy` and `preloadedImagesVerificationAllowlist`.
    ///
    /// # Errors
    /// The field that is wrong, and why.
    pub fn read(policy: Option<&str>, listed: &[String]) -> Result<Self, (&'static str, String)> {
        let wrong = |why: String| ("preloadedImagesVerificationAllowlist", why);
        let policy = match policy {
            Some("NeverVerifyAllowlistedImages") => {
                return listed.iter().map(|pattern| read(pattern)).collect::<Result<_, _>>().map(Self::AllBut).map_err(wrong);
            }
            None | Some("" | "NeverVerifyPreloadedImages") => Self::Pulled,
            Some("NeverVerify") => Self::Never,
            Some("AlwaysVerify") => Self::All,
            Some(_) => {
                let known = "must be NeverVerify, NeverVerifyPreloadedImages, NeverVerifyAllowlistedImages or AlwaysVerify";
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

    /// Whether an image of that name, without tag, is for every pod whoever has pulled it.
    #[must_use]
    pub fn trusts(&self, name: &str) -> bool {
        let matches = |listed: &String| name == listed || listed.ends_with('/') && name.starts_with(listed.as_str());
        match self {
            Self::Never => true,
            Self::Pulled | Self::All => false,
            Self::AllBut(listed) => listed.iter().any(matches),
        }
    }

    /// Whether an image that nobody is known to have pulled is for nobody.
    #[must_use]
    pub fn wants_proof(&self) -> bool {
        matches!(self, Self::AllBut(_) | Self::All)
    }
}

/// The name, or the beginning of names, that a pattern stands for.
fn read(pattern: &str) -> Result<String, String> {
    if let Some(beginning) = pattern.strip_suffix('*').filter(|beginning| beginning.ends_with('/')) {
        let is_wrong = beginning.len() == 1 || beginning.contains(['*', ' ']);
        return if is_wrong { Err(format!("{pattern:?} names no registry")) } else { Ok(beginning.to_owned()) };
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
    fn a_list_names_images_and_whole_registries() {
        let read = |policy: &str, listed: &[&str]| {
            Verification::read(Some(policy), &listed.iter().map(|pattern| (*pattern).to_owned()).collect::<Vec<_>>())
        };
        let listed = read("NeverVerifyAllowlistedImages", &["nginx", "example.com/base/*"]).unwrap_or_default();
        for (name, trusted) in
            [("docker.io/library/nginx", true), ("example.com/base/a", true), ("example.com/other", false), ("", false)]
        {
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
