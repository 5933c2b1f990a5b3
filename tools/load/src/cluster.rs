//! Helpers for Kubernetes clusters: loading a kubeconfig and printing a result line.

use std::time::Duration;

use anyhow::{Context, Result};
use base64::{Engine, prelude::BASE64_STANDARD};
use kontiki_client::https::{HttpsConfig, identity};
use serde_json::Value;

/// Prints a workload's result: the rate per second, and the median and 99th percentile latency.
pub fn print(name: &str, latencies: &mut [Duration], elapsed: Duration) {
    latencies.sort_unstable();
    let quantile = |fraction: f64| {
        latencies.get((latencies.len() as f64 * fraction) as usize).copied().unwrap_or_default()
    };
    let rate = latencies.len() as f64 / elapsed.as_secs_f64();
    println!(
        "{name}: {rate:.0}/s, p50 {:?}, p99 {:?}, {} in {elapsed:?}",
        quantile(0.5),
        quantile(0.99),
        latencies.len()
    );
}

/// Loads the server, CA and client certificate of a kubeconfig's current context.
pub fn load_kubeconfig(path: &str) -> Result<HttpsConfig> {
    let text = std::fs::read_to_string(path).with_context(|| format!("read {path}"))?;
    let config: Value = serde_norway::from_str(&text).context("the kubeconfig is not YAML")?;
    let entry = |list: &str, name: &Value| -> Result<Value> {
        let found =
            config[list].as_array().into_iter().flatten().find(|entry| entry["name"] == *name);
        found.cloned().with_context(|| format!("no {name} in {list}"))
    };
    let pem = |value: &Value| -> Result<String> {
        let bytes = BASE64_STANDARD
            .decode(value.as_str().context("credentials must be embedded in the kubeconfig")?)?;
        Ok(String::from_utf8(bytes)?)
    };
    let context = entry("contexts", &config["current-context"])?;
    let cluster = entry("clusters", &context["context"]["cluster"])?;
    let user = entry("users", &context["context"]["user"])?;
    Ok(HttpsConfig {
        servers: vec![
            cluster["cluster"]["server"].as_str().context("the cluster has no server")?.to_owned(),
        ],
        authority_pem: pem(&cluster["cluster"]["certificate-authority-data"])?,
        identity: Some(identity(
            &pem(&user["user"]["client-certificate-data"])?,
            &pem(&user["user"]["client-key-data"])?,
        )?),
        token_file: None,
    })
}
