//! Credential plugins, as shell scripts.

use serde_json::{Value, json};
use tempfile::TempDir;

use super::{Reply, Servers, ok};
use crate::grpc::{Client, proto::CreateRequest};

/// A client whose plugin runs `script`. There, `reply FIELDS` prints a credential whose token is
/// the number of the run.
fn client(servers: &Servers, script: &str) -> (Client, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let prelude = r#"cd "$DIRECTORY"; echo "$KUBERNETES_EXEC_INFO" >>runs
        reply() { echo "{apiVersion: client.authentication.k8s.io/v1, status: {$1 token: '$(wc -l <runs)'}}"; }"#;
    let exec = json!({
        "apiVersion": "client.authentication.k8s.io/v1",
        "command": "sh",
        "args": ["-c", format!("{prelude}\n{script}")],
        "env": [{"name": "DIRECTORY", "value": directory.path()}],
        "interactiveMode": "Never",
        "provideClusterInfo": true,
    });
    let kubeconfig = json!({
        "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
        "clusters": [{
            "name": "a",
            "cluster": {"server": servers.config.servers[0], "certificate-authority": "ca"},
        }],
        "users": [{"name": "a", "user": {"exec": exec}}],
    });
    std::fs::write(directory.path().join("ca"), &servers.config.ca_pem).unwrap();
    std::fs::write(directory.path().join("config"), kubeconfig.to_string()).unwrap();
    let client =
        Client::from_kubeconfig(Some(&directory.path().join("config")), Some("a")).unwrap();
    (client, directory)
}

#[tokio::test]
async fn token_is_shared_until_the_server_rejects_it() {
    let servers =
        Servers::start(1, [ok(), ok(), Reply::Http(401), ok(), Reply::Http(401), Reply::Http(401)])
            .await;
    let (client, directory) = client(&servers, "reply");
    let create = || Box::pin(client.create(CreateRequest::default()));
    tokio::try_join!(create(), create()).unwrap();
    let input: Value =
        serde_json::from_slice(&std::fs::read(directory.path().join("runs")).unwrap()).unwrap();
    assert_eq!(input["spec"]["cluster"]["server"], client.server());
    create().await.unwrap();
    assert_eq!(create().await.unwrap_err().status().unwrap().code, 401);
    for (request, run) in [1, 1, 1, 2, 2, 3].into_iter().enumerate() {
        assert_eq!(servers.headers(request)["authorization"], format!("Bearer {run}"));
    }
}

#[tokio::test]
async fn expired_token_is_renewed() {
    let servers = Servers::start(1, [ok(), ok()]).await;
    let (client, _directory) =
        client(&servers, r#"reply 'expirationTimestamp: "2020-01-01T00:00:00Z",'"#);
    for _ in 0..2 {
        client.create(CreateRequest::default()).await.unwrap();
    }
    assert_eq!(servers.headers(1)["authorization"], "Bearer 2");
}

#[tokio::test]
async fn failed_plugin_sends_no_request_and_leaks_no_output() {
    let servers = Servers::start(1, []).await;
    for (script, expected) in [
        ("reply; exit 3", "credential plugin sh: exit status: 3"),
        ("echo hunter2", "not an ExecCredential"),
        ("exec yes hunter2", "too large"),
        ("reply 'expirationTimestamp: hunter2,'", "RFC 3339"),
        ("reply 'clientKeyData: hunter2,'", "client key"),
    ] {
        let (client, _directory) = client(&servers, script);
        let error = client.create(CreateRequest::default()).await.unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("hunter2"), "{script}: {error}");
    }
    assert!(servers.recipients().is_empty());
}
