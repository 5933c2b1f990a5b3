//! Resolves the `[LOCAL:]REMOTE` arguments of `port-forward` to port numbers.

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::Value;

use crate::object::{items, text};

/// A local port, where 0 means any free one, and the pod port that it is forwarded to.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Mapping {
    pub local: u16,
    pub remote: u16,
}

/// Resolves one argument. REMOTE is a number or a name; with a `service`, it is a port of that
/// Service.
pub fn resolve(argument: &str, pod: &Value, service: Option<&Value>) -> Result<Mapping> {
    let (local, remote) =
        argument.split_once(':').map_or((None, argument), |(local, remote)| (Some(local), remote));
    ensure!(
        !remote.is_empty() && !remote.contains(':'),
        "invalid port format '{argument}': expected [LOCAL_PORT:]REMOTE_PORT"
    );
    let remote = if remote.bytes().all(|byte| byte.is_ascii_digit()) {
        Value::from(parse_port(remote)?)
    } else {
        Value::from(remote)
    };
    ensure!(remote != 0, "remote port must be > 0");
    let (default_local, remote) = match service {
        Some(service) => service_port(service, pod, &remote)?,
        None => container_port(pod, &remote).map(|port| (port, port))?,
    };
    let local = match local {
        None => default_local,
        Some("") => 0,
        Some(local) => parse_port(local)?,
    };
    Ok(Mapping { local, remote })
}

fn parse_port(port: &str) -> Result<u16> {
    port.parse().map_err(|_| anyhow!("invalid port '{port}': expected a number up to 65535"))
}

fn is_tcp(port: &Value) -> bool {
    port["protocol"].is_null() || port["protocol"] == "TCP"
}

/// Resolves a Service port, given by name or number, to its number and its target port on the pod.
fn service_port(service: &Value, pod: &Value, port: &Value) -> Result<(u16, u16)> {
    let name = text(&service["metadata"]["name"]);
    let matching: Vec<_> = items(&service["spec"]["ports"])
        .iter()
        .filter(|candidate| candidate["port"] == *port || candidate["name"] == *port)
        .collect();
    match port.as_str() {
        Some(port) => {
            ensure!(!matching.is_empty(), "Service '{name}' does not have a named port '{port}'");
        }
        None => ensure!(!matching.is_empty(), "Service {name} does not have a service port {port}"),
    }
    let matched = matching
        .into_iter()
        .find(|candidate| is_tcp(candidate))
        .with_context(|| format!("port {port} is not a TCP port"))?;
    let port_number = parse_port(&matched["port"].to_string())?;
    // Clients of a headless Service connect to the pod directly, on the Service's port.
    let is_direct = service["spec"]["clusterIP"] == "None" || matched["targetPort"].is_null();
    Ok((
        port_number,
        if is_direct { port_number } else { container_port(pod, &matched["targetPort"])? },
    ))
}

fn container_port(pod: &Value, port: &Value) -> Result<u16> {
    let containers =
        items(&pod["spec"]["containers"]).iter().chain(items(&pod["spec"]["initContainers"]));
    let declared = containers.flat_map(|container| items(&container["ports"]));
    let matching: Vec<_> = declared
        .filter(|candidate| candidate["containerPort"] == *port || candidate["name"] == *port)
        .collect();
    if let Some(name) = port.as_str() {
        ensure!(
            !matching.is_empty(),
            "Pod '{}' does not have a named port '{name}'",
            text(&pod["metadata"]["name"])
        );
    }
    ensure!(
        matching.is_empty() || matching.iter().any(|candidate| is_tcp(candidate)),
        "port {port} is not a TCP port"
    );
    parse_port(&matching.first().map_or(port, |candidate| &candidate["containerPort"]).to_string())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn ports_are_resolved_through_the_service_and_the_pod() {
        let ports = json!([
            { "name": "http", "containerPort": 8080 },
            { "name": "dns", "containerPort": 53, "protocol": "UDP" },
        ]);
        let pod =
            json!({ "metadata": { "name": "p" }, "spec": { "containers": [{ "ports": ports }] } });
        let ports = json!([
            { "name": "web", "port": 80, "targetPort": "http" },
            { "port": 81, "targetPort": 9000 },
        ]);
        let service = json!({ "metadata": { "name": "s" }, "spec": { "ports": ports } });
        for (argument, service, expected) in [
            ("5000", None, Ok((5000, 5000))),
            (":http", None, Ok((0, 8080))),
            ("http", None, Ok((8080, 8080))),
            ("web", Some(&service), Ok((80, 8080))),
            ("1234:81", Some(&service), Ok((1234, 9000))),
            ("82", Some(&service), Err("Service s does not have a service port 82")),
            ("web", None, Err("Pod 'p' does not have a named port 'web'")),
            ("53", None, Err("not a TCP port")),
            ("70000", None, Err("invalid port '70000'")),
            ("x:80", None, Err("invalid port 'x'")),
            ("80:0", None, Err("must be > 0")),
            ("1:2:3", None, Err("invalid port format")),
            ("80:", None, Err("invalid port format")),
        ] {
            match (resolve(argument, &pod, service), expected) {
                (Ok(mapping), Ok((local, remote))) => {
                    assert_eq!(mapping, Mapping { local, remote });
                }
                (Err(error), Err(part)) => {
                    assert!(error.to_string().contains(part), "{argument}: {error}");
                }
                (result, _) => panic!("{argument}: {result:?}"),
            }
        }
    }
}
