//! The URLs that a member listens on and advertises.

use std::collections::BTreeSet;

use anyhow::{Result, anyhow, bail};
use kontiki_store::{Address, EndpointUrl};

use super::collect_error;
use crate::flags::Settings;

/// The flags that configure listeners.
const LISTEN_FLAGS: [&str; 4] =
    ["listen-client-urls", "listen-client-http-urls", "listen-metrics-urls", "listen-peer-urls"];

/// Returns the flag's URLs, deduplicated as in etcd.
pub(super) fn unique_urls(settings: &Settings, flag: &str) -> Vec<String> {
    let mut urls = settings.list(flag);
    let mut seen = BTreeSet::new();
    urls.retain(|url| seen.insert(url.clone()));
    urls
}

pub(super) fn parse_url(flag: &str, url: &str) -> Result<EndpointUrl> {
    url.parse().map_err(|error| anyhow!("--{flag} {url:?}: {error}"))
}

/// Validates the advertised URLs of `flag` and returns them unchanged.
pub(super) fn advertised_urls(
    settings: &Settings,
    flag: &str,
    errors: &mut Vec<String>,
) -> Vec<String> {
    let urls = settings.list(flag);
    errors.extend(
        urls.iter().filter_map(|url| parse_url(flag, url).err()).map(|error| format!("{error:#}")),
    );
    urls
}

/// Rejects a Unix socket path that is used twice. Duplicate TCP ports are detected when they are
/// bound.
pub(super) fn reject_duplicate_sockets(settings: &Settings, errors: &mut Vec<String>) {
    let mut seen: Vec<(Address, &str)> = Vec::new();
    for flag in LISTEN_FLAGS {
        for url in unique_urls(settings, flag) {
            let Ok(EndpointUrl { address: address @ Address::File(_), .. }) = url.parse() else {
                continue;
            };
            match seen.iter().find(|(other, _)| *other == address) {
                Some((_, other)) => errors
                    .push(format!("cannot bind both --{other} and --{flag} on the same url {url}")),
                None => seen.push((address, flag)),
            }
        }
    }
}

pub(super) fn initial_cluster(
    settings: &Settings,
    name: &str,
    errors: &mut Vec<String>,
) -> Vec<(String, String)> {
    let members = settings.list("initial-cluster");
    if members.is_empty() {
        return settings
            .list("initial-advertise-peer-urls")
            .into_iter()
            .map(|url| (name.to_owned(), url))
            .collect();
    }
    let parse_member = |member: &String| {
        let Some((name, url)) = member.split_once('=') else {
            bail!("--initial-cluster {member:?}: expected NAME=URL");
        };
        parse_url("initial-cluster", url).map(|_| (name.to_owned(), url.to_owned()))
    };
    members.iter().filter_map(|member| collect_error(parse_member(member), errors)).collect()
}
