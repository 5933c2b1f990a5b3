//! Targets for join tokens, join requests and backups.

use anyhow::Result;
use kontiki_cluster::{fuzz, settings::Settings, token::Token};
use serde_json::{Map, Value, json};

use crate::Seeds;

fn settings() -> Value {
    json!({
        "cluster_cidr": "10.244.0.0/16,fd00::/56",
        "service_cidr": "10.43.0.0/16",
        "cluster_domain": "cluster.local",
        "api_port": 6443,
        "vip": "192.0.2.100",
        "load_balancer": true,
    })
}

pub fn join(input: &[u8]) -> Result<()> {
    Token::from_file_contents(input)
        .map(drop)
        .or_else(|_| fuzz::join(input, &serde_json::from_value::<Settings>(settings())?))
}

pub fn join_seeds() -> Seeds {
    let key = rcgen::KeyPair::generate()?.public_key_pem();
    let node = json!({
        "name": "agent-1",
        "secret": "s",
        "addresses": ["192.0.2.1", "2001:db8::1"],
        "public_key": key,
    });
    let request = json!({
        "token_id": "0123abcd",
        "proof": "p",
        "role": "agent",
        "node": node,
        "settings": settings(),
    });
    Ok(vec![
        request.to_string().into(),
        format!("K1.{}.0123abcd.{}", "ab".repeat(32), "cd".repeat(16)).into(),
    ])
}

pub fn backup(input: &[u8]) -> Result<()> {
    fuzz::backup(input, tempfile::tempdir()?.path())
}

pub fn backup_seeds() -> Seeds {
    let cas = ["ca", "node-ca", "store-ca", "front-proxy-ca"]
        .map(|ca| [format!("{ca}.crt"), format!("{ca}.key")]);
    let names = cas
        .into_iter()
        .flatten()
        .chain(["service-account.key", "encryption.yaml"].map(String::from));
    let keys: Map<String, Value> = names.map(|name| (name, json!("x"))).collect();
    let manifest = json!({
        "time": "2026-01-02T03:04:05Z",
        "settings": settings(),
        "servers": ["192.0.2.1"],
        "epoch": 1,
        "keys": Value::Object(keys).to_string(),
    });
    Ok(vec![format!("{manifest}\nsnapshot").into()])
}
