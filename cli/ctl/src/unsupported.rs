//! Refuses the parts of kubectl that Kontiki lacks, with the kubectl command line to run instead.

use anyhow::anyhow;
use clap::error::{ContextKind, ErrorKind};

const COMMANDS: &str = "alpha api-versions attach certificate debug explain kuberc kustomize \
                        options plugin proxy replace";
/// The missing subcommands and flags of each command.
const PARTS: &[(&str, &str)] = &[
    (
        "apply",
        "edit-last-applied set-last-applied view-last-applied --all --force --overwrite --prune \
         --prune-allowlist",
    ),
    ("auth", "reconcile whoami"),
    ("cluster-info", "dump"),
    (
        "config",
        "delete-cluster delete-user get-clusters get-users set set-cluster set-credentials unset \
         --flatten --merge",
    ),
    ("cp", "--retries"),
    (
        "create",
        "clusterrole clusterrolebinding cronjob cj poddisruptionbudget pdb priorityclass pc quota \
         resourcequota",
    ),
    ("create", "role rolebinding service svc serviceaccount sa --append-hash --edit"),
    ("edit", "--output-patch --save-config --validate --windows-line-endings"),
    ("expose", "--override-type --overrides"),
    ("rollout", "pause resume"),
    ("run", "--expose --override-type"),
    ("set", "resources selector serviceaccount sa subject --resolve"),
];
/// Missing flags that several of kubectl's commands have.
const FLAGS: &str = "-k --kustomize --chunk-size --local --raw --record --subresource --template \
                     -s --server --cluster --user --token --certificate-authority \
                     --client-certificate --client-key --insecure-skip-tls-verify -v --v";

fn contains(list: &str, word: &str) -> bool {
    list.split(' ').any(|known| known == word)
}

/// Whether only kubectl has the command `name`.
pub fn is_command(name: &str) -> bool {
    contains(COMMANDS, name)
}

/// The part of kubectl that caused a usage error of `command`; `None` for any other error, such as
/// a typo.
pub fn missing_part(command: &str, usage: &clap::Error) -> Option<String> {
    let word = match usage.kind() {
        _ if is_command(command) => return Some(command.to_owned()),
        ErrorKind::InvalidSubcommand => usage.get(ContextKind::InvalidSubcommand)?.to_string(),
        ErrorKind::UnknownArgument if command != "compose" => {
            usage.get(ContextKind::InvalidArg)?.to_string()
        }
        _ => return None,
    };
    let is_known = contains(FLAGS, &word)
        || PARTS.iter().any(|(name, parts)| *name == command && contains(parts, &word));
    is_known.then(|| format!("{command} {word}"))
}

/// The error for `part`, with this process's arguments as a kubectl command line.
pub fn refuse(part: &str) -> anyhow::Error {
    let words: Vec<_> =
        std::env::args_os().skip(1).map(|word| quote(&word.to_string_lossy())).collect();
    anyhow!("kontiki has no `{part}`. Use kubectl:\n  kubectl {}", words.join(" "))
}

fn quote(word: &str) -> String {
    let is_plain = !word.is_empty()
        && word.chars().all(|one| one.is_ascii_alphanumeric() || "-_=.,:/@%+".contains(one));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_of_kubectl_are_distinguished_from_typos() {
        let program = crate::add_commands(clap::Command::new("k"));
        let missing = |command: &str, word: &str| {
            missing_part(
                command,
                &program.clone().try_get_matches_from(["k", command, word]).unwrap_err(),
            )
        };
        for (command, parts) in PARTS {
            for word in parts.split(' ') {
                assert_eq!(missing(command, word), Some(format!("{command} {word}")));
            }
        }
        assert_eq!(missing("explain", "pods").unwrap(), "explain");
        assert_eq!(missing("get", "--raw=/").unwrap(), "get --raw");
        assert_eq!(missing("create", "deplyment"), None);
    }

    #[test]
    fn arguments_are_quoted_for_the_shell() {
        assert_eq!(["--a=b/c", "", "$(it's)"].map(quote), ["--a=b/c", "''", r"'$(it'\''s)'"]);
    }
}
