//! Parses and normalizes image references as Docker does: `nginx` is
//! `docker.io/library/nginx:latest`.

use oci_client::Reference;

use crate::runtime::RuntimeError;

/// Parses an image reference and fills in the default registry and tag.
pub fn parse(image: &str) -> Result<Reference, RuntimeError> {
    let invalid = |reason: String| {
        RuntimeError::InvalidImageName(format!(
            "Failed to apply default image tag \"{image}\": couldn't parse image name \
             \"{image}\": {reason}"
        ))
    };
    let last_segment =
        image.split('@').next().unwrap_or_default().rsplit('/').next().unwrap_or_default();
    let repository = last_segment.split(':').next().unwrap_or_default();
    if repository.chars().any(|c| c.is_ascii_uppercase()) {
        return Err(invalid(format!(
            "invalid reference format: repository name ({repository}) must be lowercase"
        )));
    }
    let reference =
        if image.starts_with('[') { parse_with_ipv6_registry(image) } else { image.parse().ok() };
    reference.ok_or_else(|| invalid("invalid reference format".to_owned()))
}

/// Parses a reference with an IPv6 registry such as `[::1]:5000`, which `Reference`'s parser
/// rejects.
fn parse_with_ipv6_registry(image: &str) -> Option<Reference> {
    let (address, rest) = image.strip_prefix('[')?.split_once(']')?;
    address.parse::<std::net::Ipv6Addr>().ok().filter(|_| rest.starts_with([':', '/']))?;
    let parsed: Reference = format!("localhost{rest}").parse().ok()?;
    let registry = format!("[{address}]{}", parsed.registry().strip_prefix("localhost")?);
    let repository = parsed.repository().to_owned();
    let tag = parsed.tag().map(str::to_owned);
    Some(match (tag, parsed.digest().map(str::to_owned)) {
        (Some(tag), Some(digest)) => {
            Reference::with_tag_and_digest(registry, repository, tag, digest)
        }
        (None, Some(digest)) => Reference::with_digest(registry, repository, digest),
        (tag, None) => Reference::with_tag(registry, repository, tag?),
    })
}

/// The name without tag and digest: `docker.io/library/nginx`.
pub fn repository(reference: &Reference) -> String {
    format!("{}/{}", reference.registry(), reference.repository())
}

/// The normalized name with its tag, or `None` if the reference has a digest.
pub fn tagged_name(reference: &Reference) -> Option<String> {
    let tag = reference.tag()?;
    reference.digest().is_none().then(|| format!("{}:{tag}", repository(reference)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn references_are_normalized() {
        let cases = [
            ("nginx", "docker.io/library/nginx:latest"),
            ("nginx:1.21", "docker.io/library/nginx:1.21"),
            ("me/app:v1", "docker.io/me/app:v1"),
            ("localhost:5000/app", "localhost:5000/app:latest"),
            ("[::1]:5000/team/app", "[::1]:5000/team/app:latest"),
            ("registry.k8s.io/pause:3.10", "registry.k8s.io/pause:3.10"),
        ];
        for (image, expected) in cases {
            assert_eq!(tagged_name(&parse(image).unwrap()).as_deref(), Some(expected));
        }
    }

    #[test]
    fn invalid_reference_is_rejected_with_the_kubernetes_message() {
        let error = parse("UPPER").unwrap_err().to_string();
        assert!(
            error.contains("couldn't parse image name \"UPPER\": invalid reference format"),
            "{error}"
        );
        assert!(parse("a b").is_err());
    }
}
