//! Rewrites of repository names for mirrors.

use anyhow::anyhow;
use regex::Regex;

/// A regular expression and its replacement, in which `$1`, `${1}` and `${name}` refer to groups.
#[derive(Clone, Debug)]
pub struct Rewrite {
    pub pattern: Regex,
    pub replacement: String,
}

impl Rewrite {
    pub fn new(pattern: &str, replacement: &str) -> anyhow::Result<Self> {
        let pattern = Regex::new(pattern).map_err(|error| {
            // The last line has the cause; the others repeat the pattern.
            let message = error.to_string();
            anyhow!(
                "invalid regular expression: {}",
                message.lines().last().unwrap_or_default().trim_start_matches("error: ")
            )
        })?;
        Ok(Self { pattern, replacement: replacement.to_owned() })
    }

    /// The first reference in the replacement to a group that the pattern does not have.
    pub fn unknown_group(&self) -> Option<&str> {
        let references = self.replacement.split('$').skip(1);
        let mut names = references.filter_map(|text| {
            text.trim_start_matches('{').split(|c: char| !c.is_alphanumeric() && c != '_').next()
        });
        names.find(|name| match name.parse::<usize>() {
            Ok(index) => index >= self.pattern.captures_len(),
            Err(_) => {
                !name.is_empty() && !self.pattern.capture_names().any(|group| group == Some(name))
            }
        })
    }
}

/// Applies the first rewrite that changes the repository.
pub fn apply(rewrites: &[Rewrite], repository: &str) -> String {
    let mut results = rewrites
        .iter()
        .map(|rewrite| rewrite.pattern.replace_all(repository, rewrite.replacement.as_str()));
    results.find(|result| result != repository).map_or_else(|| repository.to_owned(), Into::into)
}
