//! Converts between `externalgrpc` messages, in both the older and the current protocol version,
//! and the autoscaler's types.

use std::time::Duration;

use anyhow::{Context, Result};
use kontiki_api::taint::Taint;
use prost::Message;

use super::pb;
use crate::{
    GroupSettings,
    provider::{Node, template_node},
};

/// The template in a response, if it has one.
pub fn decode_template(response: pb::NodeGroupTemplateNodeInfoResponse) -> Result<Option<Node>> {
    let node = match response.node_info {
        _ if !response.node_bytes.is_empty() => {
            pb::Node::decode(&response.node_bytes[..]).context("invalid nodeBytes")?
        }
        Some(node) => node,
        None => return Ok(None),
    };
    let taint = |pb::Taint { key, value, effect }| Taint { key, value, effect, time_added: None };
    let taints: Vec<Taint> = node.spec.unwrap_or_default().taints.into_iter().map(taint).collect();
    let status = node.status.unwrap_or_default();
    let amounts = if status.allocatable.is_empty() { status.capacity } else { status.allocatable };
    let amounts = amounts.into_iter().map(|(resource, amount)| (resource, amount.string)).collect();
    template_node(node.metadata.unwrap_or_default().labels.into_iter().collect(), &taints, amounts)
        .map(Some)
}

/// Encodes the default options, setting both the older and the current field of each duration.
pub fn encode_options(settings: &GroupSettings) -> pb::NodeGroupAutoscalingOptions {
    let legacy = |duration: Duration| {
        Some(pb::MetaDuration { duration: i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX) })
    };
    let current = |duration: Duration| prost_types::Duration::try_from(duration).ok();
    pb::NodeGroupAutoscalingOptions {
        scale_down_utilization_threshold: settings.utilization_threshold,
        scale_down_gpu_utilization_threshold: settings.gpu_utilization_threshold,
        scale_down_unneeded_time: legacy(settings.unneeded_time),
        scale_down_unready_time: legacy(settings.unready_time),
        max_node_provision_time: legacy(settings.provision_time),
        zero_or_max_node_scaling: false,
        ignore_daemon_sets_utilization: settings.ignore_daemon_sets_utilization,
        scale_down_unneeded_duration: current(settings.unneeded_time),
        scale_down_unready_duration: current(settings.unready_time),
        max_node_provision_duration: current(settings.provision_time),
    }
}

/// Decodes a group's settings. Each duration has an older and a current field, and a provider may
/// return the unsupported field unchanged, so the value that differs from the default is used.
pub fn decode_settings(
    options: &pb::NodeGroupAutoscalingOptions,
    defaults: &GroupSettings,
) -> GroupSettings {
    let duration = |current: Option<prost_types::Duration>,
                    legacy: Option<pb::MetaDuration>,
                    default: Duration| {
        let current = current.and_then(|current| Duration::try_from(current).ok());
        let legacy =
            legacy.and_then(|legacy| u64::try_from(legacy.duration).ok()).map(Duration::from_nanos);
        current.into_iter().chain(legacy).find(|duration| *duration != default).unwrap_or(default)
    };
    let provision_time = duration(
        options.max_node_provision_duration,
        options.max_node_provision_time,
        defaults.provision_time,
    );
    GroupSettings {
        utilization_threshold: options.scale_down_utilization_threshold,
        gpu_utilization_threshold: options.scale_down_gpu_utilization_threshold,
        ignore_daemon_sets_utilization: options.ignore_daemon_sets_utilization,
        unneeded_time: duration(
            options.scale_down_unneeded_duration,
            options.scale_down_unneeded_time,
            defaults.unneeded_time,
        ),
        unready_time: duration(
            options.scale_down_unready_duration,
            options.scale_down_unready_time,
            defaults.unready_time,
        ),
        provision_time: if provision_time.is_zero() {
            defaults.provision_time
        } else {
            provision_time
        },
    }
}
