//! Builds the options object of a connection request, such as `PodExecOptions`, which admission can
//! inspect and mutate.

use kontiki_api::status::Status;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use crate::{proxy, request::RequestInfo};

const FLAGS: [&str; 4] = ["stdin", "stdout", "stderr", "tty"];

/// Builds the options object of `kind` from the request's query or path.
///
/// # Errors
/// 400 for an invalid port.
pub fn options(kind: &str, info: &RequestInfo) -> Result<Value, Status> {
    let mut options = json!({ "kind": kind, "apiVersion": "v1" });
    match kind {
        "PodExecOptions" | "PodAttachOptions" => {
            for name in FLAGS.into_iter().filter(|name| info.flag(name)) {
                options[name] = json!(true);
            }
            if !info.parameter("container").is_empty() {
                options["container"] = json!(info.parameter("container"));
            }
            if kind == "PodExecOptions" {
                let command: Vec<&str> = info.parameter_values("command").collect();
                options["command"] = if command.is_empty() { Value::Null } else { json!(command) };
            }
        }
        "PodPortForwardOptions" => {
            let ports = info
                .parameter_values("ports")
                .flat_map(|ports| ports.split(','))
                .map(parse_port)
                .collect::<Result<Vec<_>, _>>()?;
            if !ports.is_empty() {
                options["ports"] = json!(ports);
            }
        }
        _ => {
            let path = percent_decode_str(proxy::backend_path(&info.path)).decode_utf8_lossy();
            if !path.is_empty() {
                // The backend may collapse leading slashes, so admission must get the collapsed
                // path.
                options["path"] = json!(format!("/{}", path.trim_start_matches('/')));
            }
        }
    }
    Ok(options)
}

fn parse_port(text: &str) -> Result<u16, Status> {
    let message = || {
        format!("cannot convert to []int32: strconv.ParseUint: parsing {text:?}: invalid syntax")
    };
    text.parse().map_err(|_| Status::bad_request(message()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http::Method;

    use super::*;

    #[test]
    fn options_are_parsed_according_to_kind() {
        for (kind, path, expected) in [
            (
                "PodExecOptions",
                "exec?command=ls&command=true&stdin=false&stdout&stderr=True&container=1&\
                 timeout=5s",
                json!({
                    "stdout": true,
                    "stderr": true,
                    "container": "1",
                    "command": ["ls", "true"],
                }),
            ),
            ("PodExecOptions", "exec", json!({ "command": null })),
            ("PodAttachOptions", "attach?tty=true", json!({ "tty": true })),
            (
                "PodPortForwardOptions",
                "portforward?ports=80,81&ports=82",
                json!({ "ports": [80, 81, 82] }),
            ),
            ("PodProxyOptions", "proxy/a%20b/?c=d", json!({ "path": "/a b/" })),
            ("PodProxyOptions", "proxy//%2Fa", json!({ "path": "/a" })),
            ("PodProxyOptions", "proxy", json!({})),
        ] {
            let info = RequestInfo::parse(
                &Method::GET,
                &format!("/api/v1/namespaces/a/pods/b/{path}").parse().unwrap(),
            );
            let mut options = options(kind, &info).unwrap();
            let fields = options.as_object_mut().unwrap();
            assert_eq!(
                (fields.remove("kind"), fields.remove("apiVersion")),
                (Some(json!(kind)), Some(json!("v1")))
            );
            assert_eq!(options, expected, "{path}");
        }
    }
}
