//! A service's `EnvironmentFile`, `/etc/kontiki/ROLE.env`, for the settings that have no flag.

use std::path::{Path, PathBuf};

use super::config::{DIRECTORY, Settings};
use crate::protocol::Role;

const VARIABLES: [&str; 3] = ["KONTIKI_LOG", "SSL_CERT_FILE", "SSL_CERT_DIR"];
/// Proxy variables, which are matched case-insensitively.
const PROXY_VARIABLES: [&str; 3] = ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"];

pub(super) fn path(role: Role) -> PathBuf {
    Path::new(DIRECTORY).join(format!("{role}.env"))
}

fn uses_s3(settings: &Settings) -> bool {
    settings.get("backup-location").is_some_and(|location| location.starts_with("s3://"))
}

/// Whether a change of the settings ends backups to S3 while `file` keeps their key, which child
/// processes would then inherit.
pub(super) fn exposes_s3_key(old: &Settings, new: &Settings, file: &[u8]) -> bool {
    let has_key =
        file.split(|byte| *byte == b'\n').any(|line| line.starts_with(b"AWS_SECRET_ACCESS_KEY="));
    has_key && uses_s3(old) && !uses_s3(new)
}

/// The variables of `environment` that a service with these settings reads; `None` if there are
/// none.
pub(super) fn render(
    settings: &Settings,
    environment: impl Iterator<Item = (String, String)>,
) -> Option<String> {
    let is_used = |name: &str| {
        VARIABLES.contains(&name)
            || PROXY_VARIABLES.iter().any(|proxy| proxy.eq_ignore_ascii_case(name))
            || (uses_s3(settings) && name.starts_with("AWS_"))
    };
    // Within double quotes, systemd treats these characters as a POSIX shell does.
    let quote = |value: String| {
        ['\\', '"', '`', '$'].iter().fold(value, |text, c| text.replace(*c, &format!("\\{c}")))
    };
    let lines = environment
        .filter(|(name, _)| is_used(name))
        .map(|(name, value)| format!("{name}=\"{}\"\n", quote(value)));
    Some(lines.collect::<String>()).filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_of_former_s3_backups_is_detected() {
        let s3 = Settings::from([("backup-location".to_owned(), "s3://bucket".to_owned())]);
        let local = Settings::new();
        let file = b"NO_PROXY=\"a\"\nAWS_SECRET_ACCESS_KEY=\"b\"\n";
        assert!(exposes_s3_key(&s3, &local, file));
        assert!(
            !exposes_s3_key(&s3, &s3, file)
                && !exposes_s3_key(&local, &local, file)
                && !exposes_s3_key(&s3, &local, b"")
        );
    }

    #[test]
    fn only_variables_that_the_service_reads_are_saved() {
        let environment = [
            ("HOME", "/root"),
            ("https_proxy", "http://proxy"),
            ("AWS_SECRET_ACCESS_KEY", r#"a\"$b"#),
        ]
        .map(|(name, value)| (name.to_owned(), value.to_owned()));
        let proxy = "https_proxy=\"http://proxy\"\n";
        assert_eq!(render(&Settings::new(), environment[..1].iter().cloned()), None);
        assert_eq!(render(&Settings::new(), environment.iter().cloned()).unwrap(), proxy);
        let s3 = Settings::from([("backup-location".to_owned(), "s3://bucket".to_owned())]);
        assert_eq!(
            render(&s3, environment.into_iter()).unwrap(),
            proxy.to_owned() + r#"AWS_SECRET_ACCESS_KEY="a\\\"\$b""# + "\n"
        );
    }
}
