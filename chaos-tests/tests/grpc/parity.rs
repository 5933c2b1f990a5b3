//! The same requests over REST and gRPC: responses, errors, warnings and audit events must be
//! equal.
//!
//! The table of [`cases`] runs once for each protocol and encoding, each time in a namespace of its
//! own.

mod apply_many;
mod cases;
mod protocol;
mod reads;
mod transports;

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{host::Host, machine::Machine};
use kontiki_proto::api::Encoding;
use serde_json::{Value, json};

use self::{cases::Case, transports::Run};
use crate::{
    Test,
    grpc::server::{self, Server},
};

pub const TESTS: &[(&str, Test)] = &[("grpc_behaves_like_rest", parity)];

fn parity(host: &Host) -> Result<()> {
    server::run(
        host,
        &mut Machine::new(host, "server", 1)?,
        "--disable-agent",
        async |server, machine| {
            server.apply(cases::cluster_objects()).await?;
            table(server).await?;
            reads::check(server).await.context("reads")?;
            apply_many::check(server).await.context("ApplyMany")?;
            protocol::check(server).await.context("protocol")?;
            protocol::shutdown(server, machine).await.context("shutdown")
        },
    )
}

async fn table(server: &Server) -> Result<()> {
    let cases = cases::all();
    let mut differences = Vec::new();
    for (number, encoding) in
        [Encoding::Json, Encoding::Value, Encoding::Protobuf].into_iter().enumerate()
    {
        let [rest, grpc] = ["rest", "grpc"].map(|name| Run {
            server,
            encoding,
            namespace: format!("{name}-{number}"),
        });
        for run in [&rest, &grpc] {
            server.create_namespace(&run.namespace).await?;
            server.apply(cases::namespace_objects(&run.namespace)).await?;
        }
        for (index, case) in cases.iter().enumerate() {
            let context = || format!("{encoding:?} case {index}, {case}");
            let expected =
                normalized(rest.over_rest(case, index).await.with_context(context)?, &rest)?;
            let found =
                normalized(grpc.over_grpc(case, index).await.with_context(context)?, &grpc)?;
            if expected != found {
                differences.push(format!("{}\n  REST {expected}\n  gRPC {found}", context()));
            }
        }
        // This audit policy does not record authentication failures.
        for (index, case) in cases.iter().enumerate().filter(|(_, case)| case.code != 401) {
            let expected = audited(&rest, case, index).await?;
            let found = audited(&grpc, case, index).await?;
            if expected != found {
                differences.push(format!(
                    "audit of {encoding:?} case {index}, {case}\n  REST {expected}\n  gRPC {found}"
                ));
            }
        }
    }
    ensure!(differences.is_empty(), "{}", differences.join("\n"));
    Ok(())
}

async fn audited(run: &Run<'_>, case: &Case, index: usize) -> Result<Value> {
    let event = run.server.audit_event(&run.audit_id(index)).await?;
    ensure!(event["responseStatus"]["code"] == case.code, "{case}: {event}");
    let fields = [
        "verb",
        "requestURI",
        "user",
        "impersonatedUser",
        "sourceIPs",
        "objectRef",
        "requestObject",
        "annotations",
    ];
    normalized(json!(fields.map(|field| &event[field])), run)
}

/// Masks the values that differ between runs, such as namespaces, UIDs and timestamps.
fn normalized(value: Value, run: &Run<'_>) -> Result<Value> {
    let mut value = serde_json::from_str(&value.to_string().replace(&run.namespace, "NS"))?;
    mask(&mut value);
    Ok(value)
}

fn mask(value: &mut Value) {
    match value {
        Value::Array(items) => {
            items.retain(|item| {
                item.get("manager").is_none_or(|manager| manager == "test" || manager == "other")
            });
            items.iter_mut().for_each(mask);
            // Sort for a stable comparison, because the server orders `managedFields` by timestamp
            // with one-second resolution.
            if items.iter().all(|item| item.get("manager").is_some()) {
                items.sort_by_key(Value::to_string);
            }
        }
        Value::Object(members) => {
            // Controllers write these statuses concurrently.
            if matches!(
                members.get("kind").and_then(Value::as_str),
                Some("Pod" | "StatefulSet" | "Scale" | "TokenRequest")
            ) {
                members.remove("status");
            }
            for (name, member) in members {
                let is_volatile =
                    ["uid", "resourceVersion", "time", "continue"].contains(&name.as_str());
                match member {
                    Value::String(text) if name == "message" => *text = without_identifiers(text),
                    Value::String(text)
                        if is_volatile
                            || name.ends_with("Timestamp")
                            || name.ends_with("credential-id") =>
                    {
                        text.clear();
                    }
                    member => mask(member),
                }
            }
        }
        _ => {}
    }
}

/// Removes the UIDs and resource versions from a message.
fn without_identifiers(message: &str) -> String {
    let is_identifier =
        |word: &&str| word.len() == 36 || word.bytes().all(|byte| byte.is_ascii_digit());
    message
        .split([' ', '(', ')', ','])
        .filter(|word| !is_identifier(word))
        .collect::<Vec<_>>()
        .join(" ")
}
