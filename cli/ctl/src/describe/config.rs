//! Describes ConfigMaps, Secrets and Namespaces. Secret values are never printed, only their sizes.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{
    Related,
    document::{Document, entries, join_items, show, show_or},
    metadata,
};
use crate::object::items;

pub fn config_map(document: &mut Document, map: &Value) {
    metadata::identity(document, map);
    metadata::labels_and_annotations(document, map);
    document.line(0, "\nData\n====");
    for (key, value) in entries(&map["data"]) {
        document.line(0, &format!("{key}:\n----\n{}\n", show(value)));
    }
    document.line(0, "\nBinaryData\n====");
    for (key, value) in entries(&map["binaryData"]) {
        document.line(0, &format!("{key}: {}", decoded_size(value)));
    }
    document.line(0, "");
}

pub fn secret(document: &mut Document, secret: &Value) {
    metadata::identity(document, secret);
    metadata::labels_and_annotations(document, secret);
    document.line(0, "");
    document.value(0, "Type", &secret["type"]);
    document.line(0, "\nData\n====");
    for (key, value) in entries(&secret["data"]) {
        document.field(0, key, decoded_size(value));
    }
}

fn decoded_size(base64: &Value) -> String {
    format!("{} bytes", base64.as_str().unwrap_or_default().trim_end_matches('=').len() * 3 / 4)
}

/// Describes a Namespace with its ResourceQuotas and LimitRanges.
pub fn namespace(document: &mut Document, namespace: &Value, related: &Related) {
    document.value(0, "Name", &namespace["metadata"]["name"]);
    metadata::labels_and_annotations(document, namespace);
    document.value(0, "Status", &namespace["status"]["phase"]);
    for (index, condition) in items(&namespace["status"]["conditions"]).iter().enumerate() {
        if index == 0 {
            document.line(0, "Conditions:");
            document.header(1, &["Type", "Status", "LastTransitionTime", "Reason", "Message"]);
        }
        let [kind, status, reason, message] =
            ["type", "status", "reason", "message"].map(|name| show(&condition[name]));
        document.row(
            1,
            &[&kind, &status, &document.date(&condition["lastTransitionTime"]), &reason, &message],
        );
    }
    if let Some(quotas) = &related.quotas {
        document
            .line(0, if quotas.is_empty() { "\nNo resource quota." } else { "\nResource Quotas" });
        quotas.iter().for_each(|item| quota(document, item));
    }
    if let Some(ranges) = &related.limit_ranges {
        limit_ranges(document, ranges);
    }
}

fn quota(document: &mut Document, quota: &Value) {
    document.value(1, "Name", &quota["metadata"]["name"]);
    document.optional(1, "Scopes", &join_items(&quota["spec"]["scopes"], ", ").into());
    document.row(1, &["Resource", "Used", "Hard"]);
    document.row(1, &["--------", "---", "---"]);
    for (name, hard) in entries(&quota["status"]["hard"]) {
        document.row(1, &[name, &show_or(&quota["status"]["used"][name], "0"), &show(hard)]);
    }
}

fn limit_ranges(document: &mut Document, ranges: &[Value]) {
    const BOUNDS: [&str; 5] = ["min", "max", "defaultRequest", "default", "maxLimitRequestRatio"];
    if ranges.is_empty() {
        return document.line(0, "\nNo LimitRange resource.");
    }
    document.line(0, "\nResource Limits");
    document.row(
        0,
        &[
            " Type",
            "Resource",
            "Min",
            "Max",
            "Default Request",
            "Default Limit",
            "Max Limit/Request Ratio",
        ],
    );
    document.row(
        0,
        &[
            " ----",
            "--------",
            "---",
            "---",
            "---------------",
            "-------------",
            "-----------------------",
        ],
    );
    for limit in ranges.iter().flat_map(|range| items(&range["spec"]["limits"])) {
        let resources: BTreeSet<_> =
            BOUNDS.iter().flat_map(|bound| entries(&limit[bound])).map(|(name, _)| name).collect();
        for resource in resources {
            let [min, max, request, default, ratio] =
                BOUNDS.map(|bound| show_or(&limit[bound][resource], "-"));
            document.row(
                0,
                &[
                    &format!(" {}", show(&limit["type"])),
                    resource,
                    &min,
                    &max,
                    &request,
                    &default,
                    &ratio,
                ],
            );
        }
    }
}
