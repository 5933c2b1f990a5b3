//! Matches registry credentials to images. Pure.
//!
//! Patterns have the form used by Docker configuration files and credential providers, such as
//! `*.example.com:5000/team`.
//!
//! <https://kubernetes.io/docs/concepts/containers/images/#config-json>

/// Docker Hub's name in client configuration files, and its name in image references.
const DOCKER: (&str, &str) = ("index.docker.io", "docker.io");

/// Whether `repository`, a full image name without a tag, matches the pattern `place`. Wildcards
/// match within a host label, and the path matches as a prefix.
pub fn matches_pattern(place: &str, repository: &str) -> bool {
    let place = place.trim_start_matches("https://").trim_start_matches("http://");
    let (host, path) = place.split_once('/').unwrap_or((place, ""));
    // The registry API version is not part of the name.
    let path = ["v1/", "v2/"]
        .iter()
        .find_map(|version| path.strip_prefix(version))
        .unwrap_or(path)
        .trim_start_matches('/');
    let (own_host, own_path) = repository.split_once('/').unwrap_or((repository, ""));
    own_path.starts_with(path) && is_host(if host == DOCKER.0 { DOCKER.1 } else { host }, own_host)
}

fn is_host(pattern: &str, host: &str) -> bool {
    // An IPv6 address has no labels.
    if host.starts_with('[') {
        return pattern == host;
    }
    let port = |host: &str| host.rsplit_once(':').map(|(_, port)| port.to_owned());
    let labels = |host: &'_ str| {
        host.split(':').next().unwrap_or_default().split('.').map(str::to_owned).collect::<Vec<_>>()
    };
    let patterns = labels(pattern);
    let own = labels(host);
    port(pattern) == port(host)
        && patterns.len() == own.len()
        && patterns
            .iter()
            .zip(&own)
            .all(|(pattern, own)| glob_matches(pattern.as_bytes(), own.as_bytes()))
}

/// Glob match: `*` matches any sequence and `?` one character. Patterns come from untrusted
/// Secrets, so backtracking is limited to the last `*`.
fn glob_matches(pattern: &[u8], text: &[u8]) -> bool {
    let mut at = 0;
    let mut read = 0;
    // The pattern and text positions at which to resume after the last `*`.
    let mut star: Option<(usize, usize)> = None;
    while read < text.len() {
        match (pattern.get(at).copied(), star) {
            (Some(b'*'), _) => {
                at += 1;
                star = Some((at, read));
            }
            (Some(byte), _) if byte == b'?' || byte == text[read] => {
                (at, read) = (at + 1, read + 1)
            }
            (_, Some((behind, end))) => {
                (at, read) = (behind, end + 1);
                star = Some((at, read));
            }
            (_, None) => return false,
        }
    }
    pattern[at..].iter().all(|byte| *byte == b'*')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_by_host_glob_and_path_prefix() {
        for (place, repository, wanted) in [
            ("https://index.docker.io/v1/", "docker.io/library/nginx", true),
            ("quay.io", "quay.io/a/b", true),
            ("quay.io/a", "quay.io/a/b", true),
            ("quay.io/c", "quay.io/a/b", false),
            ("quay.io/v2/", "quay.io/a/b", true),
            ("quay.io/v2ray", "quay.io/v2ray/a", true),
            ("quay.io/v2ray", "quay.io/ray/a", false),
            ("*.example.com", "r.example.com/a", true),
            ("*.example.com", "example.com/a", false),
            ("*.example.com", "r.s.example.com/a", false),
            ("*.dkr.ecr.*.amazonaws.com", "1.dkr.ecr.eu-west-1.amazonaws.com/a", true),
            ("app?.example.com", "app1.example.com/a", true),
            ("example.com:5000", "example.com:5000/a", true),
            ("example.com", "example.com:5000/a", false),
            ("[fd00::1]:5000", "[fd00::1]:5000/a", true),
            ("[fd00::1]:5000", "[fd00::2]:5000/a", false),
        ] {
            assert_eq!(matches_pattern(place, repository), wanted, "{place} {repository}");
        }
    }

    #[test]
    fn many_wildcards_do_not_cause_exponential_backtracking() {
        let stars = "*".repeat(1 << 19);
        assert!(
            matches_pattern(&format!("{stars}.io"), "quay.io/a")
                && !matches_pattern(&format!("{stars}x.io"), "quay.io/a")
        );
        let place = "*a".repeat(30);
        let host = "a".repeat(60);
        assert!(!matches_pattern(&format!("{place}b.io"), &format!("{host}.io/a")));
        assert!(matches_pattern(&format!("{place}b*.io"), &format!("{host}b.io/a")));
    }
}
