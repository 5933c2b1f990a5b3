//! Flag tables for the commands that accept etcd's or kube-apiserver's flags.
//!
//! Parsing arguments and environment variables with a [`Table`] yields [`Settings`] or a list of
//! all errors. Each flag is either implemented, accepted because Kontiki's fixed behaviour makes it
//! unnecessary, or rejected with a reason. No flag is silently ignored.

mod settings;

use std::collections::BTreeMap;

pub use settings::Settings;
#[cfg(test)]
pub use settings::is_valid;

/// Returns the process's environment variables. Invalid UTF-8 is converted lossily, so that an
/// unrelated variable causes no failure.
pub fn env_vars() -> BTreeMap<String, String> {
    let to_string = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
    std::env::vars_os().map(|(name, value)| (to_string(name), to_string(value))).collect()
}

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// `true` or `false`; a bare flag means `true`.
    Bool,
    Text,
    /// Comma-separated strings; repeating the flag appends.
    List,
    /// Semicolon-separated strings, which may contain commas; repeating the flag appends.
    SemicolonList,
    /// A signed 64-bit integer.
    Integer,
    /// A duration in Go syntax, such as `1m30s`.
    Duration,
    /// One of the listed values.
    OneOf(&'static [&'static str]),
}

/// The support status of a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Support {
    /// Behaves as in the upstream program.
    Honoured,
    /// Any value is accepted. The string explains how the flag's purpose is met regardless.
    Accepted(&'static str),
    /// Only the default is accepted. The string gives the reason.
    Refused(&'static str),
}

#[derive(Clone, Copy, Debug)]
pub struct Flag {
    /// The name without leading dashes.
    pub name: &'static str,
    pub kind: Kind,
    pub default: &'static str,
    pub support: Support,
    /// Description for `--help`, without a final period.
    pub help: &'static str,
}

/// Shorthand constructor for flag tables.
pub const fn flag(
    name: &'static str,
    kind: Kind,
    default: &'static str,
    support: Support,
    help: &'static str,
) -> Flag {
    Flag { name, kind, default, support, help }
}

/// The number of flags in all `sections`.
pub const fn total_len(mut sections: &[&[Flag]]) -> usize {
    let mut len = 0;
    while let [section, rest @ ..] = sections {
        len += section.len();
        sections = rest;
    }
    len
}

/// Concatenates `sections` at compile time. `N` must be their [`total_len`].
pub const fn concat<const N: usize>(mut sections: &[&[Flag]]) -> [Flag; N] {
    let mut flags = [flag("", Kind::Text, "", Support::Honoured, ""); N];
    let mut unfilled = flags.as_mut_slice();
    while let [section, rest @ ..] = sections {
        let (target, remainder) = unfilled.split_at_mut(section.len());
        target.copy_from_slice(section);
        unfilled = remainder;
        sections = rest;
    }
    assert!(unfilled.is_empty());
    flags
}

/// All flags of a program. Drives argument parsing, environment variables and `--help`.
#[derive(Debug)]
pub struct Table {
    /// The flags, grouped by `--help` heading.
    pub groups: &'static [(&'static str, &'static [Flag])],
    /// Resolves a deprecated name that is not in `groups`.
    pub resolve_deprecated: fn(&str) -> Option<&'static Flag>,
    pub env_prefix: &'static str,
    /// Error message for an unknown flag; the name is appended.
    pub unknown_flag_message: &'static str,
}

impl Table {
    pub fn flags(&self) -> impl Iterator<Item = &'static Flag> + use<> {
        self.groups.iter().flat_map(|(_, flags)| flags.iter())
    }

    /// Finds a flag by its current or deprecated name.
    pub fn find(&self, name: &str) -> Option<&'static Flag> {
        self.flags().find(|flag| flag.name == name).or_else(|| (self.resolve_deprecated)(name))
    }

    /// The environment variable of a flag.
    pub fn env_var_name(&self, name: &str) -> String {
        format!("{}{}", self.env_prefix, name.replace('-', "_").to_uppercase())
    }

    /// Renders the flag list for `--help`, with each flag's support status.
    pub fn help(&self) -> String {
        let mut text = String::new();
        for (title, flags) in self.groups {
            if !title.is_empty() {
                text.push_str(&format!("{title}:\n\n"));
            }
            for flag in *flags {
                let note = match flag.support {
                    Support::Honoured => String::new(),
                    Support::Accepted(reason) => format!("\n    Accepted: {reason}."),
                    Support::Refused(reason) => format!("\n    Refused: {reason}."),
                };
                text.push_str(&format!(
                    "  --{} '{}'\n    {}.{note}\n",
                    flag.name, flag.default, flag.help
                ));
            }
            text.push('\n');
        }
        text
    }
}
