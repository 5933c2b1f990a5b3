//! Loading kubeconfigs.

use std::path::PathBuf;

use tempfile::TempDir;

use crate::grpc::{Client, Config, kubeconfig::load};

const KUBECONFIG: &str = r#"current-context: dev
contexts:
- name: dev
  context: {cluster: one, user: ann, namespace: shop}
clusters:
- name: one
  cluster: {server: "https://127.0.0.1:6443", certificate-authority: ca.crt}
users:
- name: ann
  user: {token: hunter2}
- name: other
  user: {exec: {command: login}}
"#;

fn directory() -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    write(&directory, "ca.crt", rcgen::generate_simple_self_signed([]).unwrap().cert.pem());
    directory
}

fn write(directory: &TempDir, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
    let path = directory.path().join(name);
    std::fs::write(&path, content).unwrap();
    path
}

#[test]
fn kubeconfig_loads_with_crlf_bom_utf16_or_json() {
    let directory = directory();
    let with_bom = format!("\u{feff}{KUBECONFIG}");
    let json =
        serde_json::to_string_pretty(&kontiki_yaml::decode(KUBECONFIG.as_bytes()).unwrap().value)
            .unwrap();
    let utf16 = with_bom.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let texts = [
        KUBECONFIG.replace('\n', "\r\n"),
        with_bom,
        format!("---\n{KUBECONFIG}---\n"),
        json.replace("  ", "\t"),
    ];
    for content in texts.map(String::into_bytes).into_iter().chain([utf16]) {
        let config = Config::load(Some(&write(&directory, "config", content)), None).unwrap();
        assert_eq!([config.namespace, config.token], ["shop", "hunter2"]);
    }
}

#[test]
fn unquoted_no_is_a_boolean_except_as_a_user_name() {
    let directory = directory();
    let text =
        KUBECONFIG.replace("ann", "no").replace("ca.crt", "ca.crt, insecure-skip-tls-verify: no");
    assert_eq!(
        Config::load(Some(&write(&directory, "config", text)), None).unwrap().token,
        "hunter2"
    );
}

#[test]
fn base64_may_have_line_breaks() {
    let directory = directory();
    let path = write(
        &directory,
        "config",
        KUBECONFIG.replace("authority: ca.crt", r#"authority-data: "dGhl\nIENB\n""#),
    );
    assert_eq!(Config::load(Some(&path), None).unwrap().ca_pem, "the CA");
}

#[test]
fn the_first_file_wins_and_paths_are_relative_to_their_file() {
    let first = tempfile::tempdir().unwrap();
    let second = directory();
    let override_config = "current-context: mine\n\
                users: null\n\
                contexts: [{name: mine, context: {cluster: one, namespace: null}}]";
    let paths = [
        write(&first, "empty", ""),
        write(&first, "config", override_config),
        write(&second, "config", KUBECONFIG),
    ];
    let config = load(&paths, None).unwrap();
    assert_eq!([config.context, config.namespace, config.token], ["mine", "default", ""]);
    assert!(config.ca_pem.contains("CERTIFICATE"));
    assert_eq!(load(&paths, Some("dev")).unwrap().token, "hunter2");
}

#[test]
fn errors_state_the_cause_without_leaking_credentials() {
    let directory = directory();
    for (old, new, expected) in [
        ("current-context: dev", "", "current-context is not set"),
        ("current-context: dev", "current-context: prod", "context \"prod\" does not exist"),
        ("user: ann", "user: other", "user \"other\": exec: apiVersion must be"),
        (
            "certificate-authority: ca.crt",
            "insecure-skip-tls-verify: true",
            "insecure-skip-tls-verify is not supported",
        ),
        (
            "authority: ca.crt",
            "authority-data: ca.crt",
            "certificate-authority-data is not valid base64",
        ),
        ("ca.crt", "gone.crt", "gone.crt"),
        ("ca.crt", "config", "no PEM certificate found"),
        ("token: hunter2", "client-key: ca.crt", "must be set together"),
        ("token: hunter2", "tokenFile: gone", "token file"),
        ("token: hunter2", "as-groups: [admins]", "requires a user"),
        ("token: hunter2", "token: hunter2: x", "line 10"),
        ("https://", "http://", "expected https://HOST:PORT"),
        (":6443", ":99999", "expected https://HOST:PORT"),
        (":6443", ":6443/prefix", "expected https://HOST:PORT"),
    ] {
        let path = write(&directory, "config", KUBECONFIG.replace(old, new));
        let error = Client::from_kubeconfig(Some(&path), None).unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("hunter2"), "{new}: {error}");
    }
}
