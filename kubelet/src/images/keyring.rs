//! Matches registry credentials to images. Pure.
//!
//! Patterns have the form used by Docker configuration files and credential providers, such as
//! `*.example.com:5000/team`.
//!
//! <https://kubernetes.io/docs/concepts/containers/images/#config-json>

/// Docker Hub's name in client configuration files.
const DOCKER_HUB_INDEX: &str = "index.docker.io";
/// Docker Hub's name in image references.
const DOCKER_HUB: &str = "docker.io";

/// Whether `repository`, a full image name without a tag, matches `pattern`. Wildcards
/// match within a host label, and the path matches as a prefix.
pub fn matches_pattern(pattern: &str, repository: &str) -> bool {
    let pattern = pattern.trim_start_matches("https://").trim_start_matches("http://");
    let (host, path) = pattern.split_once('/').unwrap_or((pattern, ""));
    // The registry API version is not part of the name.
    let path = ["v1/", "v2/"]
        .iter()
        .find_map(|version| path.strip_prefix(version))
        .unwrap_or(path)
        .trim_start_matches('/');
    let (image_host, image_path) = repository.split_once('/').unwrap_or((repository, ""));
    image_path.starts_with(path)
        && host_matches(if host == DOCKER_HUB_INDEX { DOCKER_HUB } else { host }, image_host)
}

fn host_matches(pattern: &str, host: &str) -> bool {
    // An IPv6 address has no labels.
    if host.starts_with('[') {
        return pattern == host;
    }
    let port = |host: &str| host.rsplit_once(':').map(|(_, port)| port.to_owned());
    let labels = |host: &'_ str| {
        host.split(':').next().unwrap_or_default().split('.').map(str::to_owned).collect::<Vec<_>>()
    };
    let patterns = labels(pattern);
    let host_labels = labels(host);
    port(pattern) == port(host)
        && patterns.len() == host_labels.len()
        && patterns
            .iter()
            .zip(&host_labels)
            .all(|(pattern, label)| glob_matches(pattern.as_bytes(), label.as_bytes()))
}

/// Glob match: `*` matches any sequence and `?` one character. Patterns come from untrusted
/// Secrets, so backtracking is limited to the last `*`.
fn glob_matches(pattern: &[u8], text: &[u8]) -> bool {
    let mut pattern_index = 0;
    let mut text_index = 0;
    // The pattern and text positions at which to resume after the last `*`.
    let mut star: Option<(usize, usize)> = None;
    while text_index < text.len() {
        match (pattern.get(pattern_index).copied(), star) {
            (Some(b'*'), _) => {
                pattern_index += 1;
                star = Some((pattern_index, text_index));
            }
            (Some(byte), _) if byte == b'?' || byte == text[text_index] => {
                pattern_index += 1;
                text_index += 1;
            }
            (_, Some((after_star, end))) => {
                pattern_index = after_star;
                text_index = end + 1;
                star = Some((pattern_index, text_index));
            }
            (_, None) => return false,
        }
    }
    pattern[pattern_index..].iter().all(|byte| *byte == b'*')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_by_host_glob_and_path_prefix() {
        for (pattern, repository, expected) in [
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
            assert_eq!(matches_pattern(pattern, repository), expected, "{pattern} {repository}");
        }
    }

    #[test]
    fn many_wildcards_do_not_cause_exponential_backtracking() {
        let stars = "*".repeat(1 << 19);
        assert!(
            matches_pattern(&format!("{stars}.io"), "quay.io/a")
                && !matches_pattern(&format!("{stars}x.io"), "quay.io/a")
        );
        let pattern = "*a".repeat(30);
        let host = "a".repeat(60);
        assert!(!matches_pattern(&format!("{pattern}b.io"), &format!("{host}.io/a")));
        assert!(matches_pattern(&format!("{pattern}b*.io"), &format!("{host}b.io/a")));
    }
}
