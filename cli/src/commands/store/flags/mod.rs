//! Every flag of etcd, with its support status.
//!
//! This table drives argument parsing, environment variables, the keys of the configuration file
//! and `--help`.

mod clustering;
mod deprecated;
mod features;
mod member;
mod observability;
mod security;

use crate::flags::{Flag, Table, concat, total_len};

/// In the order of etcd's help.
const SECTIONS: &[&[Flag]] =
    &[member::FLAGS, clustering::FLAGS, security::FLAGS, observability::FLAGS, features::FLAGS];

/// The sections as one list, because `--help` prints them without headings.
const FLAGS: &[Flag] = &concat::<{ total_len(SECTIONS) }>(SECTIONS);

/// etcd's flags.
pub static TABLE: Table = Table {
    groups: &[("", FLAGS)],
    resolve_deprecated: deprecated::resolve,
    env_prefix: "ETCD_",
    unknown_flag_message: "flag provided but not defined: -",
};

/// Renders `--help`, with each flag's support status.
pub fn help() -> String {
    let about = "Usage:\n\
                 \n  etcd [flags]\n    Start a store member that serves the etcd v3 API.\n\
                 \n\
                 Every etcd flag is recognized. Each can also be set as an environment variable \
                 (ETCD_DATA_DIR) or as a\n\
                 key in the file given by --config-file.\n\
                 \n";
    format!("{about}{}", TABLE.help())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::flags::Settings;

    #[test]
    fn deprecated_flag_names_are_resolved() {
        let find = |name| TABLE.find(name).map(|flag| flag.name);
        assert_eq!(find("data-dir"), Some("data-dir"));
        assert_eq!(
            find("experimental-watch-progress-notify-interval"),
            Some("watch-progress-notify-interval")
        );
        assert_eq!(find("experimental-initial-corrupt-check"), Some("initial-corrupt-check"));
        assert_eq!(find("experimental-nothing"), None);
        assert_eq!(
            find("initial-corrupt-check"),
            None,
            "the flag exists only with the experimental- prefix"
        );
        assert_eq!(TABLE.env_var_name("listen-client-urls"), "ETCD_LISTEN_CLIENT_URLS");
    }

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
    fn all_errors_are_reported_and_unsupported_flags_are_rejected() {
        let errors =
            settings(&["--nothing", "--max-txn-ops=x", "--memory-mlock", "rest", "--name"], &[])
                .unwrap_err();
        assert_eq!(errors.len(), 5, "{errors:?}");
        assert!(errors[2].contains("memory is bounded, not locked"), "{errors:?}");
        assert!(
            settings(
                &["--memory-mlock=false", "--cors=*", "--enable-pprof", "--unsafe-no-fsync"],
                &[]
            )
            .is_ok()
        );
    }

    #[test]
    fn version_and_overridden_variables_are_ignored() {
        // Container images set this variable to record their etcd version.
        assert!(!settings(&[], &[("ETCD_VERSION", "v3.6.14")]).unwrap().is_enabled("version"));
        assert!(settings(&[], &[("ETCD_MAX_TXN_OPS", "many")]).is_err());
        let overridden =
            settings(&["--max-txn-ops=7"], &[("ETCD_MAX_TXN_OPS", "many"), ("ETCD_NAME", "n")])
                .unwrap();
        assert_eq!((overridden.integer("max-txn-ops"), overridden.text("name")), (7, "n"));
    }

    #[test]
    fn unsupported_discovery_and_tracing_flags_are_rejected_with_a_reason() {
        for (argument, reason) in [
            ("--discovery=https://discovery.example/1", "only v3 discovery is supported"),
            ("--discovery-srv=example.com", "only v3 discovery is supported"),
            ("--discovery-password=p", "certificates"),
            ("--enable-distributed-tracing", "spans are not exported"),
            ("--experimental-enable-distributed-tracing", "spans are not exported"),
        ] {
            let errors = settings(&[argument], &[]).unwrap_err();
            let [error] = errors.as_slice() else { panic!("{argument}: {errors:?}") };
            assert!(error.contains("cannot be honoured") && error.contains(reason), "{error}");
        }
        assert!(settings(&[], &[("ETCD_DISCOVERY", "https://discovery.example/1")]).is_err());
        assert!(settings(&["--enable-distributed-tracing=false", "--discovery="], &[]).is_ok());
    }
}
