//! Selects the manifest for this machine from an image index, by OS, architecture and variant.

use std::fmt;

use serde::Deserialize;

/// The platform of an index entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Platform {
    os: String,
    architecture: String,
    variant: Option<String>,
}

impl Platform {
    fn linux(architecture: &str, variant: &str) -> Self {
        let variant = Some(variant.to_owned()).filter(|variant| !variant.is_empty());
        Self { os: "linux".to_owned(), architecture: architecture.to_owned(), variant }
    }

    /// The canonical spelling, as in containerd: an architecture's baseline has no variant, except
    /// on 32-bit ARM.
    fn normalized(&self) -> Self {
        let architecture = self.architecture.to_lowercase();
        let variant = self.variant.as_deref().unwrap_or_default().to_lowercase();
        let (architecture, version) = match (architecture.as_str(), variant.trim_start_matches('v'))
        {
            ("i386" | "386", _) => ("386", ""),
            ("amd64" | "x86_64" | "x86-64", version) => {
                ("amd64", if version == "1" { "" } else { version })
            }
            ("arm64" | "aarch64", version) => {
                ("arm64", if matches!(version, "8" | "8.0") { "" } else { version })
            }
            ("armhf", _) | ("arm", "") => ("arm", "7"),
            ("armel", _) => ("arm", "6"),
            other => other,
        };
        let os = if self.os.is_empty() { "linux".to_owned() } else { self.os.to_lowercase() };
        Self {
            os,
            ..Self::linux(
                architecture,
                &if version.is_empty() { String::new() } else { format!("v{version}") },
            )
        }
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        write!(formatter, "{:.20}/{:.20}", self.os, self.architecture)?;
        self.variant
            .iter()
            .filter(|variant| !variant.is_empty())
            .try_for_each(|variant| write!(formatter, "/{variant:.20}"))
    }
}

/// The platforms that this machine runs, best first.
pub fn supported() -> Vec<Platform> {
    supported_on(std::env::consts::ARCH, x86_64_level())
}

/// The platforms that an architecture can run, best first. The baseline variant comes first, as in
/// containerd, so that all nodes of an architecture run the same image.
fn supported_on(architecture: &str, x86_64_level: u8) -> Vec<Platform> {
    let arm = |newest: u8| {
        (5..=newest).rev().map(|version| Platform::linux("arm", &format!("v{version}")))
    };
    match architecture {
        "x86_64" => {
            let levels =
                (2..=x86_64_level).map(|level| Platform::linux("amd64", &format!("v{level}")));
            [Platform::linux("amd64", "")]
                .into_iter()
                .chain(levels)
                .chain([Platform::linux("386", "")])
                .collect()
        }
        "aarch64" => [Platform::linux("arm64", "")].into_iter().chain(arm(8)).collect(),
        "arm" => arm(7).collect(),
        "x86" => vec![Platform::linux("386", "")],
        "powerpc64" => vec![Platform::linux("ppc64le", "")],
        "loongarch64" => vec![Platform::linux("loong64", "")],
        other => vec![Platform::linux(other, "")],
    }
}

/// The CPU's x86-64 microarchitecture level, from 1 to 4.
#[cfg(target_arch = "x86_64")]
fn x86_64_level() -> u8 {
    use std::arch::is_x86_feature_detected as has;
    let levels = [
        has!("cmpxchg16b") && has!("popcnt") && has!("ssse3") && has!("sse4.2"),
        has!("avx2")
            && has!("bmi1")
            && has!("bmi2")
            && has!("f16c")
            && has!("fma")
            && has!("lzcnt")
            && has!("movbe"),
        has!("avx512f")
            && has!("avx512bw")
            && has!("avx512cd")
            && has!("avx512dq")
            && has!("avx512vl"),
    ];
    levels.into_iter().take_while(|supported| *supported).fold(1, |level, _| level + 1)
}

#[cfg(not(target_arch = "x86_64"))]
fn x86_64_level() -> u8 {
    1
}

/// Returns the position of the best entry, preferring the first on a tie. An entry without a
/// platform ranks last.
pub fn select<'a>(
    entries: impl Iterator<Item = Option<&'a Platform>>,
    supported: &[Platform],
) -> Option<usize> {
    let rank = |entry: Option<&Platform>| match entry.map(Platform::normalized) {
        Some(entry) => supported.iter().position(|platform| *platform == entry),
        None => Some(supported.len()),
    };
    entries
        .enumerate()
        .filter_map(|(index, entry)| Some((rank(entry)?, index)))
        .min()
        .map(|(_, index)| index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_best_variant_is_selected() {
        for (machine, level, entries, expected) in [
            (
                "x86_64",
                4,
                "linux/amd64/v3 linux/386 windows/amd64 linux/amd64 linux/amd64/v1",
                Some(3),
            ),
            ("x86_64", 1, "unknown/unknown linux/amd64/v2 Linux/x86_64/v1", Some(2)),
            ("x86_64", 3, "linux/amd64/v4 linux/386 linux/amd64/v3", Some(2)),
            ("x86_64", 2, "linux/amd64/v3 linux/arm64", None),
            ("x86_64", 1, "none linux/i386", Some(1)),
            ("x86_64", 1, "linux/arm64 none", Some(1)),
            ("aarch64", 1, "linux/arm/v7 linux/arm64/v9 linux/arm64/v8", Some(2)),
            ("aarch64", 1, "linux/arm/v6 linux/arm linux/amd64", Some(1)),
            ("arm", 1, "linux/arm64 linux/arm/v8 linux/arm/v5 linux/arm/6", Some(3)),
        ] {
            let parse = |text: &str| {
                let (os, rest) = text.split_once('/')?;
                let (architecture, variant) = rest.split_once('/').unwrap_or((rest, ""));
                Some(Platform { os: os.to_owned(), ..Platform::linux(architecture, variant) })
            };
            let platforms: Vec<_> = entries.split(' ').map(parse).collect();
            assert_eq!(
                select(platforms.iter().map(Option::as_ref), &supported_on(machine, level)),
                expected,
                "{entries}"
            );
        }
    }
}
