//! Builds an `audit.k8s.io/v1` Event, which is one line of the audit log.

use std::{collections::BTreeMap, net::IpAddr};

use http::{HeaderMap, StatusCode, header};
use jiff::Timestamp;
use kontiki_api::status::Status;
use serde_json::{Value, json};

use super::policy::{Decision, Level, Stage};
use crate::{auth::UserInfo, request::RequestInfo};

/// Largest body that is recorded.
pub const BODY_BYTES_MAX: usize = 256 * 1024;
/// Marks an event whose request or response body was omitted, as in kube-apiserver.
pub const TRUNCATED: &str = "audit.k8s.io/truncated";
/// Maximum recorded `User-Agent` length. Without a limit, any client could force old events to be
/// rotated out.
const USER_AGENT_BYTES_MAX: usize = 1024;
/// Maximum number of `X-Forwarded-For` addresses recorded.
const FORWARDERS_MAX: usize = 32;

/// Audit data that is available when a request is received.
#[derive(Clone, Debug)]
pub struct Record {
    /// The audit policy's decision for this request.
    pub decision: Decision,
    id: String,
    received_at: Timestamp,
    user: UserInfo,
    info: RequestInfo,
    uri: String,
    user_agent: String,
    source_ips: Vec<String>,
}

/// Audit data collected while a request is processed.
#[derive(Clone, Debug, Default)]
pub struct Details {
    pub impersonated: Option<UserInfo>,
    /// The verb that allowed a constrained impersonation.
    pub constraint: Option<String>,
    /// `objectRef` fields from the request object; a create has no name in its path.
    pub object: BTreeMap<&'static str, String>,
    /// Annotations from authorization, admission, policies and webhooks.
    pub annotations: BTreeMap<String, String>,
    /// The request body.
    pub request: Option<Value>,
    /// The response's HTTP status code.
    pub code: Option<StatusCode>,
    /// The response, if it was a Status.
    pub status: Option<Status>,
    /// The response body.
    pub response: Option<Value>,
}

impl Record {
    #[must_use]
    pub fn new(
        decision: Decision,
        user: &UserInfo,
        info: &RequestInfo,
        headers: &HeaderMap,
        peer: Option<IpAddr>,
        received_at: Timestamp,
    ) -> Self {
        let supplied_id = headers
            .get("audit-id")
            .and_then(|value| value.to_str().ok())
            .filter(|id| !id.is_empty());
        // In-process requests have no `Audit-Id` header.
        let id = supplied_id.map_or_else(|| uuid::Uuid::new_v4().to_string(), str::to_owned);
        // Keep the raw query: once decoded, a value could be mistaken for additional parameters.
        let uri = if info.raw_query.is_empty() {
            info.path.clone()
        } else {
            format!("{}?{}", info.path, info.raw_query)
        };
        let user_agent = user_agent(headers);
        let source_ips = source_ips(headers, peer);
        Self {
            decision,
            id,
            received_at,
            user: user.clone(),
            info: info.clone(),
            uri,
            user_agent,
            source_ips,
        }
    }

    fn filter_body(&self, mut body: Value) -> Value {
        if self.decision.omit_managed_fields {
            omit_managed_fields(&mut body);
        }
        body
    }

    /// Builds the audit Event for a stage.
    #[must_use]
    pub fn event(&self, stage: Stage, details: &Details, now: Timestamp) -> Value {
        let format_time = |time: Timestamp| time.strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string();
        let mut event = json!({
            "kind": "Event",
            "apiVersion": "audit.k8s.io/v1",
            "level": self.decision.level.name(),
            "auditID": self.id,
            "stage": stage.name(),
            "requestURI": self.uri,
            "verb": self.info.verb,
            "user": self.user,
            "requestReceivedTimestamp": format_time(self.received_at),
            "stageTimestamp": format_time(now),
        });
        if !self.source_ips.is_empty() {
            event["sourceIPs"] = json!(self.source_ips);
        }
        if !self.user_agent.is_empty() {
            event["userAgent"] = json!(self.user_agent);
        }
        if self.info.is_resource {
            event["objectRef"] = self.object_ref(details);
        }
        self.add_details(details, &mut event);
        event
    }

    fn add_details(&self, details: &Details, event: &mut Value) {
        if let Some(user) = &details.impersonated {
            event["impersonatedUser"] = json!(user);
        }
        if let Some(constraint) = &details.constraint {
            event["authenticationMetadata"] = json!({ "impersonationConstraint": constraint });
        }
        if !details.annotations.is_empty() {
            event["annotations"] = json!(details.annotations);
        }
        if let Some(request) = &details.request {
            event["requestObject"] = self.filter_body(request.clone());
        }
        if let Some(code) = details.code {
            let mut response_status =
                details.status.as_ref().map_or_else(|| json!({}), |status| json!(status));
            if let Some(members) = response_status.as_object_mut() {
                members.retain(|name, _| name != "kind" && name != "apiVersion");
            }
            response_status["metadata"] = json!({});
            response_status["code"] = json!(code.as_u16());
            event["responseStatus"] = response_status;
        }
        if let Some(response) =
            details.response.clone().filter(|_| self.decision.level == Level::RequestResponse)
        {
            event["responseObject"] = self.filter_body(response);
        }
    }

    fn object_ref(&self, details: &Details) -> Value {
        let mut reference = serde_json::Map::new();
        for (field, text) in [
            ("resource", &self.info.resource),
            ("namespace", &self.info.namespace),
            ("name", &self.info.name),
            ("apiGroup", &self.info.group),
            ("apiVersion", &self.info.version),
            ("subresource", &self.info.subresource),
        ] {
            if !text.is_empty() {
                reference.insert(field.to_owned(), json!(text));
            }
        }
        for (field, text) in &details.object {
            reference.entry(*field).or_insert_with(|| json!(text));
        }
        Value::Object(reference)
    }
}

/// The `User-Agent` header, truncated if necessary.
fn user_agent(headers: &HeaderMap) -> String {
    let Some(value) = headers.get(header::USER_AGENT) else { return String::new() };
    let text = String::from_utf8_lossy(&value.as_bytes()[..value.len().min(USER_AGENT_BYTES_MAX)]);
    if value.len() > USER_AGENT_BYTES_MAX {
        format!("{text}...TRUNCATED")
    } else {
        text.into_owned()
    }
}

/// The request's source IPs. Only the last, the connection's peer, is trustworthy; the others come
/// from headers.
fn source_ips(headers: &HeaderMap, peer: Option<IpAddr>) -> Vec<String> {
    let text =
        |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let address =
        |text: &str| text.trim().parse::<IpAddr>().ok().map(|address| address.to_canonical());
    let mut addresses: Vec<IpAddr> =
        text("x-forwarded-for").split(',').filter_map(address).take(FORWARDERS_MAX).collect();
    let real = address(text("x-real-ip")).filter(|real| !addresses.contains(real));
    addresses.extend(real);
    let peer = peer.map(|peer| peer.to_canonical()).filter(|peer| addresses.last() != Some(peer));
    addresses.extend(peer);
    addresses.iter().map(ToString::to_string).collect()
}

/// Removes `managedFields` from an object, or from each object in a list or Table.
fn omit_managed_fields(body: &mut Value) {
    if let Some(metadata) = body.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
    }
    let (items, object) = match body["kind"].as_str() {
        Some("Table") => ("rows", "/object"),
        Some(kind) if kind.ends_with("List") => ("items", ""),
        _ => return,
    };
    let items = body.get_mut(items).and_then(Value::as_array_mut).into_iter().flatten();
    items.filter_map(|item| item.pointer_mut(object)).for_each(omit_managed_fields);
}
