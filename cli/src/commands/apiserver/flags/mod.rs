//! Every flag of kube-apiserver 1.36, with its support status.

mod aggregation;
mod audit;
mod authentication;
mod authorization;
mod features;
mod limits;
mod nodes;
mod serving;
mod storage;

use crate::flags::Table;

/// kube-apiserver's flags, grouped by topic. Each can also be set as an environment variable or as
/// a key in the `--config` file.
pub static TABLE: Table = Table {
    groups: &[
        ("Storage", storage::FLAGS),
        ("Serving", serving::FLAGS),
        ("Authentication", authentication::FLAGS),
        ("Authorization and admission", authorization::FLAGS),
        ("Nodes and Services", nodes::FLAGS),
        ("Aggregation and peers", aggregation::FLAGS),
        ("Audit", audit::FLAGS),
        ("Limits", limits::FLAGS),
        ("Features, metrics and logs", features::FLAGS),
    ],
    resolve_deprecated: |_| None,
    env_prefix: "KONTIKI_",
    unknown_flag_message: "unknown flag: --",
};

/// The `--help` text: usage, and every flag with its support status.
pub fn help() -> String {
    let about = "Usage: kontiki apiserver --etcd-servers=URL,... [flags]\n\
                 \n\
                 Run a standalone API server backed by etcd. Every kube-apiserver flag is \
                 recognized. Each can also be set as an\n\
                 environment variable (KONTIKI_ETCD_SERVERS) or as a key in the YAML file given by \
                 --config.\n\
                 \n";
    format!("{about}{}", TABLE.help())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_have_unique_names_and_valid_defaults() {
        let mut names: Vec<_> = TABLE.flags().map(|flag| flag.name).collect();
        let count = names.len();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), count);
        for flag in TABLE.flags() {
            assert!(crate::flags::is_valid(flag.kind, flag.default), "{}", flag.name);
        }
    }
}
