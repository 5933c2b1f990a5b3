//! Merges arguments, environment variables and the configuration file into one value per flag, or
//! reports all errors.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_store::duration::parse as parse_duration;

use super::{Flag, Kind, Support, Table};

/// The flag that prints the version. It cannot be set from the environment.
const VERSION_FLAG: &str = "version";

/// The value of each flag that was set; defaults for the rest.
#[derive(Clone, Debug)]
pub struct Settings {
    table: &'static Table,
    explicit: BTreeMap<&'static str, String>,
}

impl Settings {
    /// Parses arguments and environment variables; arguments take precedence.
    pub fn new(
        table: &'static Table,
        arguments: &[String],
        environment: &BTreeMap<String, String>,
    ) -> Result<Self, Vec<String>> {
        let mut errors = Vec::new();
        let mut settings = Self { table, explicit: BTreeMap::new() };
        let mut arguments = arguments.iter();
        let mut seen: BTreeMap<&str, &str> = BTreeMap::new();
        while let Some(argument) = arguments.next() {
            let Some(without_dashes) =
                argument.strip_prefix("--").or_else(|| argument.strip_prefix('-'))
            else {
                errors.push(format!("{argument:?} is not a valid flag"));
                continue;
            };
            let (name, value) = without_dashes
                .split_once('=')
                .map_or((without_dashes, None), |(name, value)| (name, Some(value.to_owned())));
            let Some(flag) = table.find(name) else {
                errors.push(format!("{}{name}", table.unknown_flag_message));
                continue;
            };
            let value = match value {
                Some(value) => value,
                None if flag.kind == Kind::Bool => "true".to_owned(),
                None => match arguments.next() {
                    Some(value) => value.clone(),
                    None => {
                        errors.push(format!("flag needs an argument: -{name}"));
                        continue;
                    }
                },
            };
            let previous_name = seen.insert(flag.name, name);
            if let Some(previous_name) =
                previous_name.filter(|previous_name| *previous_name != name)
            {
                errors.push(format!(
                    "-{previous_name} and -{name} are the same flag: use only one of the names"
                ));
            }
            let value = match separator(flag.kind).filter(|_| previous_name.is_some()) {
                Some(separator) => format!("{}{separator}{value}", settings.text(flag.name)),
                None => value,
            };
            settings.set(flag, name, &value, &mut errors);
        }
        for (variable, value) in environment {
            let Some(rest) = variable.strip_prefix(table.env_prefix) else { continue };
            let flag = rest.to_lowercase().replace('_', "-");
            // Unknown variables are not errors, as in etcd. Many images set `ETCD_VERSION` to
            // record their etcd version.
            let is_applicable = |flag: &&Flag| {
                !value.is_empty() && flag.name != VERSION_FLAG && !seen.contains_key(flag.name)
            };
            if let Some(flag) = table.find(&flag).filter(is_applicable) {
                settings.set(flag, &table.env_var_name(flag.name), value, &mut errors);
            }
        }
        if errors.is_empty() { Ok(settings) } else { Err(errors) }
    }

    /// Builds the settings from a configuration file, which replaces all flags and environment
    /// variables.
    pub fn from_file(
        table: &'static Table,
        pairs: Vec<(String, String)>,
    ) -> Result<Self, Vec<String>> {
        let mut errors = Vec::new();
        let mut settings = Self { table, explicit: BTreeMap::new() };
        for (name, value) in pairs {
            match table.find(&name) {
                // Only the file accepts a bare number as a duration, in nanoseconds.
                Some(flag) if flag.kind == Kind::Duration && value.parse::<u64>().is_ok() => {
                    settings.set(flag, &name, &format!("{value}ns"), &mut errors);
                }
                Some(flag) => settings.set(flag, &name, &value, &mut errors),
                // Not an error, as in etcd, whose sample file contains obsolete keys.
                None => eprintln!("ignored: unknown key {name:?} in the configuration file"),
            }
        }
        if errors.is_empty() { Ok(settings) } else { Err(errors) }
    }

    fn set(&mut self, flag: &'static Flag, name: &str, value: &str, errors: &mut Vec<String>) {
        if !is_valid(flag.kind, value) {
            let detail = if matches!(flag.kind, Kind::OneOf(_)) {
                format!(": invalid value {value:?}")
            } else {
                String::new()
            };
            errors.push(format!("invalid value {value:?} for flag -{name}{detail}"));
            return;
        }
        if let Support::Refused(reason) = flag.support
            && !value.is_empty()
            && !is_equivalent(flag.kind, value, flag.default)
        {
            errors.push(format!("--{name} cannot be honoured: {reason}"));
            return;
        }
        self.explicit.insert(flag.name, value.to_owned());
    }

    /// Every flag with its value.
    pub fn to_map(&self) -> BTreeMap<String, String> {
        self.table
            .flags()
            .map(|flag| (flag.name.to_owned(), self.text(flag.name).to_owned()))
            .collect()
    }

    /// Whether the flag was set explicitly.
    pub fn is_set(&self, name: &str) -> bool {
        self.explicit.contains_key(name)
    }

    /// Returns the flag's value, or its default.
    pub fn text(&self, name: &str) -> &str {
        self.explicit.get(name).map_or_else(|| self.default_value(name), String::as_str)
    }

    /// Returns the flag's default; empty for an unknown flag.
    pub fn default_value(&self, name: &str) -> &'static str {
        self.table.flags().find(|flag| flag.name == name).map_or("", |flag| flag.default)
    }

    /// Splits the flag's value at commas, dropping empty items.
    pub fn list(&self, name: &str) -> Vec<String> {
        self.split(name, ',')
    }

    /// Splits the flag's value at semicolons, dropping empty items.
    pub fn semicolon_list(&self, name: &str) -> Vec<String> {
        self.split(name, ';')
    }

    fn split(&self, name: &str, separator: char) -> Vec<String> {
        let items = self.text(name).split(separator).map(str::trim).filter(|item| !item.is_empty());
        items.map(str::to_owned).collect()
    }

    pub fn is_enabled(&self, name: &str) -> bool {
        parse_bool(self.text(name)).unwrap_or(false)
    }

    pub fn integer(&self, name: &str) -> i64 {
        self.text(name).parse().unwrap_or(0)
    }

    pub fn duration(&self, name: &str) -> Duration {
        parse_duration(self.text(name)).unwrap_or_default()
    }
}

/// The separator that joins the values of a repeatable flag.
fn separator(kind: Kind) -> Option<char> {
    match kind {
        Kind::List => Some(','),
        Kind::SemicolonList => Some(';'),
        _ => None,
    }
}

/// Whether `value` is valid for `kind`.
pub fn is_valid(kind: Kind, value: &str) -> bool {
    match kind {
        Kind::Bool => parse_bool(value).is_some(),
        Kind::Text | Kind::List | Kind::SemicolonList => true,
        Kind::Integer => value.parse::<i64>().is_ok(),
        Kind::Duration => parse_duration(value).is_some(),
        Kind::OneOf(choices) => choices.contains(&value),
    }
}

/// Whether two values are equivalent, such as `60s` and `1m`.
fn is_equivalent(kind: Kind, value: &str, other: &str) -> bool {
    match kind {
        Kind::Bool => parse_bool(value) == parse_bool(other),
        Kind::Duration => parse_duration(value) == parse_duration(other),
        Kind::Text | Kind::List | Kind::SemicolonList | Kind::Integer | Kind::OneOf(_) => {
            value == other
        }
    }
}

fn parse_bool(value: &str) -> Option<bool> {
    match value {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::super::Support::{Honoured, Refused};
    use super::super::flag;
    use super::*;

    static TABLE: Table = Table {
        groups: &[(
            "",
            &[
                flag("name", Kind::Text, "default", Honoured, "A name"),
                flag("data-dir", Kind::Text, "", Honoured, "A directory"),
                flag("auto", Kind::Bool, "false", Honoured, "A switch"),
                flag("most", Kind::Integer, "128", Honoured, "A number"),
                flag("interval", Kind::Duration, "2h0m0s", Honoured, "A time"),
                flag("urls", Kind::List, "http://localhost:2379", Honoured, "Several"),
                flag(
                    "cache",
                    Kind::Bool,
                    "true",
                    Refused("there is always one"),
                    "A switch that stays on",
                ),
                flag(
                    "timeout",
                    Kind::Duration,
                    "1m0s",
                    Refused("it is a minute"),
                    "A time that stays",
                ),
                flag("phase", Kind::OneOf(&["first", "last"]), "first", Honoured, "One of a few"),
            ],
        )],
        resolve_deprecated: |name| {
            name.strip_prefix("old-").and_then(|name| TABLE.flags().find(|flag| flag.name == name))
        },
        env_prefix: "TEST_",
        unknown_flag_message: "unknown flag: --",
    };

    fn settings(arguments: &[&str], environment: &[(&str, &str)]) -> Result<Settings, Vec<String>> {
        let arguments: Vec<String> =
            arguments.iter().map(|argument| (*argument).to_owned()).collect();
        let environment = environment
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect();
        Settings::new(&TABLE, &arguments, &environment)
    }

    #[test]
    fn precedence_is_flags_then_environment_then_defaults() {
        let parsed = settings(
            &["--name=a", "-data-dir", "d", "--auto"],
            &[("TEST_NAME", "b"), ("TEST_MOST", "5")],
        )
        .unwrap();
        assert_eq!(
            (parsed.text("name"), parsed.text("data-dir"), parsed.integer("most")),
            ("a", "d", 5)
        );
        assert!(parsed.is_enabled("auto"));
        assert_eq!(parsed.duration("interval"), Duration::from_secs(7200));
        assert_eq!(parsed.list("urls"), ["http://localhost:2379"]);
        assert!(!parsed.is_set("urls"));
    }

    #[test]
    fn repeated_list_flag_appends_and_overrides_environment() {
        let parsed = settings(&["--urls=a,b", "--urls", "c"], &[("TEST_URLS", "d")]).unwrap();
        assert_eq!(parsed.list("urls"), ["a", "b", "c"]);
    }

    #[test]
    fn flag_conflicts_with_its_deprecated_name() {
        assert_eq!(settings(&["--old-name=a"], &[]).unwrap().text("name"), "a");
        let errors = settings(&["--name=a", "--old-name=b"], &[]).unwrap_err();
        assert_eq!(errors, ["-name and -old-name are the same flag: use only one of the names"]);
    }

    #[test]
    fn refused_flag_accepts_any_spelling_of_its_default() {
        assert!(settings(&["--cache", "--cache=1", "--timeout=60s"], &[]).is_ok());
        let errors = settings(&["--cache=false", "--timeout=5s"], &[]).unwrap_err();
        assert_eq!(errors[0], "--cache cannot be honoured: there is always one");
        assert_eq!(errors.len(), 2);
    }

    #[test]
    fn one_of_flag_rejects_unlisted_values() {
        assert_eq!(settings(&["--phase=last"], &[]).unwrap().text("phase"), "last");
        let errors = settings(&["--phase=next"], &[]).unwrap_err();
        assert_eq!(errors, [r#"invalid value "next" for flag -phase: invalid value "next""#]);
    }

    #[test]
    fn file_sets_flags_and_unknown_keys_are_ignored() {
        let pair = |name: &str, value: &str| vec![(name.to_owned(), value.to_owned())];
        assert_eq!(Settings::from_file(&TABLE, pair("name", "f")).unwrap().text("name"), "f");
        assert!(
            Settings::from_file(&TABLE, pair("nothing", "1")).is_ok(),
            "unknown keys are ignored, as in etcd"
        );
    }

    #[test]
    fn duration_requires_a_unit_except_in_a_file() {
        assert_eq!(
            settings(&["--interval=60"], &[]).unwrap_err(),
            [r#"invalid value "60" for flag -interval"#]
        );
        assert!(settings(&[], &[("TEST_INTERVAL", "60")]).is_err());
        assert!(settings(&["--interval=0"], &[]).unwrap().duration("interval").is_zero());
        let file =
            Settings::from_file(&TABLE, vec![("interval".to_owned(), "5000000000".to_owned())])
                .unwrap();
        assert_eq!(file.duration("interval"), Duration::from_secs(5));
    }
}
