//! Flag tables for the commands that accept another program's flags: etcd's and kube-apiserver's.
//!
//! A program's [`Table`], arguments and environment yield [`Settings`] or a list of all errors. A flag is honoured, satisfied by
//! what Kontiki always does, or refused with a reason; no flag is silently ignored.

mod settings;

use std::collections::BTreeMap;

pub use settings::Settings;
#[cfg(test)]
pub use settings::sound;

/// This process's variables. One that is no text is no flag's, and says so if it is.
pub fn variables() -> BTreeMap<String, String> {
    let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
    std::env::vars_os().map(|(name, value)| (text(name), text(value))).collect()
}

/// What a flag takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Nothing, or `true` or `false`.
    Bool,
    /// A text.
    Text,
    /// Texts, separated by commas; given again, they are added.
    List,
    /// Texts that have commas of their own, separated by semicolons; given again, they are added.
    Groups,
    /// A whole number.
    Number,
    /// A duration as Go writes it.
    Duration,
    /// One of these words.
    OneOf(&'static [&'static str]),
}

/// The support status of a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Support {
    /// It does what it does in the program that it comes from.
    Honoured,
    /// Any value is accepted; this is why its purpose is met.
    Satisfied(&'static str),
    /// Only the default is accepted; this is why.
    Refused(&'static str),
}

/// One flag.
#[derive(Debug)]
pub struct Flag {
    /// Without dashes.
    pub name: &'static str,
    /// What it takes.
    pub kind: Kind,
    /// The default.
    pub default: &'static str,
    /// Its support status.
    pub support: Support,
    /// For `--help`.
    pub help: &'static str,
}

/// A row of a table.
pub const fn flag(name: &'static str, kind: Kind, default: &'static str, support: Support, help: &'static str) -> Flag {
    Flag { name, kind, default, support, help }
}

/// All flags of a program. From it come parsing, environment variables and `--help`.
#[derive(Debug)]
pub struct Table {
    /// Flags, in groups with a title.
    pub groups: &'static [(&'static str, &'static [Flag])],
    /// The flag of a name that the table does not have: one from former times.
    pub former: fn(&str) -> Option<&'static Flag>,
    /// What the names of environment variables begin with.
    pub variables: &'static str,
    /// How an unknown flag is told, before its name.
    pub unknown: &'static str,
}

impl Table {
    /// All flags.
    pub fn flags(&self) -> impl Iterator<Item = &'static Flag> + use<> {
        self.groups.iter().flat_map(|(_, flags)| flags.iter())
    }

    /// The flag of a name, new or old.
    pub fn find(&self, name: &str) -> Option<&'static Flag> {
        self.flags().find(|flag| flag.name == name).or_else(|| (self.former)(name))
    }

    /// The environment variable of a flag.
    pub fn variable(&self, name: &str) -> String {
        format!("{}{}", self.variables, name.replace('-', "_").to_uppercase())
    }

    /// All flags with their support status.
    pub fn help(&self) -> String {
        let mut text = String::new();
        for (title, flags) in self.groups {
            if !title.is_empty() {
                text.push_str(&format!("{title}:\n\n"));
            }
            for flag in *flags {
                let note = match flag.support {
                    Support::Honoured => String::new(),
                    Support::Satisfied(why) => format!("\n    Accepted: {why}."),
                    Support::Refused(why) => format!("\n    Refused: {why}."),
                };
                text.push_str(&format!("  --{} '{}'\n    {}.{note}\n", flag.name, flag.default, flag.help));
            }
            text.push('\n');
        }
        text
    }
}
