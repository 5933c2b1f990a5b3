//! Admission flags.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use anyhow::{Result, anyhow};
use kontiki_apiserver::{Settings, admission};

/// kube-apiserver 1.36 plugins that are accepted but not implemented, because the features they
/// check are disabled by default.
const NO_OP_PLUGINS: [&str; 4] =
    ["ClusterTrustBundleAttest", "JobValidation", "PodGroupProtection", "PodGroupWorkloadExists"];

#[derive(Clone, Debug, Default, clap::Args)]
#[group(skip)]
pub struct Arguments {
    /// Admission plugins to enable in addition to the defaults, comma-separated
    #[arg(long, value_delimiter = ',', env = "KONTIKI_ENABLE_ADMISSION_PLUGINS")]
    pub enable_admission_plugins: Vec<String>,
    /// Admission plugins to disable, comma-separated
    #[arg(long, value_delimiter = ',', env = "KONTIKI_DISABLE_ADMISSION_PLUGINS")]
    pub disable_admission_plugins: Vec<String>,
    /// Path to an AdmissionConfiguration (apiserver.config.k8s.io/v1)
    #[arg(long, env = "KONTIKI_ADMISSION_CONTROL_CONFIG_FILE")]
    pub admission_control_config_file: Option<PathBuf>,
}

impl Arguments {
    /// Applies the flags to `settings`, or returns every validation error.
    pub fn apply(self, settings: &mut Settings) -> Result<(), Vec<String>> {
        let mut errors = self.validate_plugin_names();
        match self.load_configuration() {
            Ok(configuration) => settings.admission = configuration,
            Err(error) => errors.push(format!("{error:#}")),
        }
        settings.enabled_plugins = self.enable_admission_plugins;
        settings.disabled_plugins = self.disable_admission_plugins;
        if errors.is_empty() { Ok(()) } else { Err(errors) }
    }

    /// Returns an error for each plugin that is unknown, or both enabled and disabled.
    fn validate_plugin_names(&self) -> Vec<String> {
        let plugins = admission::plugins(&admission::Configuration::default());
        let optional_plugins = plugins.iter().filter(|plugin| !plugin.is_mandatory());
        let known_names: BTreeSet<&str> =
            optional_plugins.map(|plugin| plugin.name()).chain(NO_OP_PLUGINS).collect();
        let enabled = &self.enable_admission_plugins;
        let disabled = &self.disable_admission_plugins;
        let mut errors = Vec::new();
        for (flag, names) in
            [("enable-admission-plugins", enabled), ("disable-admission-plugins", disabled)]
        {
            let unknown = names.iter().filter(|name| !known_names.contains(name.as_str()));
            errors.extend(
                unknown.map(|name| format!("--{flag} cannot be honoured: unknown plugin {name:?}")),
            );
        }
        let conflicting = enabled.iter().filter(|name| disabled.contains(name));
        errors.extend(conflicting.map(|name| {
            format!("{name} is in both --enable-admission-plugins and --disable-admission-plugins")
        }));
        errors
    }

    fn load_configuration(&self) -> Result<admission::Configuration> {
        let Some(path) = &self.admission_control_config_file else {
            return Ok(admission::Configuration::default());
        };
        let file_error = |error: &dyn std::fmt::Display| {
            anyhow!("--admission-control-config-file {}: {error:#}", path.display())
        };
        let text = std::fs::read(path).map_err(|error| file_error(&error))?;
        // Relative paths are resolved against the configuration file's directory.
        let directory = path.parent().unwrap_or(Path::new("")).to_owned();
        admission::Configuration::parse(&text, move |file| std::fs::read(directory.join(file)))
            .map_err(|error| file_error(&error))
    }
}
