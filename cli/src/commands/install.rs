//! `kontiki install` and `kontiki uninstall`: a server or an agent as a systemd service.

use std::path::Path;

use anyhow::{Context, Result};
use clap::{ArgMatches, parser::ValueSource};
use kontiki_cluster::{
    install::{self, InstalledService, Settings, UninstalledService},
    protocol::Role,
};
use kontiki_host::output;

use super::{agent, cluster::printable, server, stop_flags::StopFlags};
use crate::{config_file::FlagValues, path_flags};

#[derive(clap::Subcommand)]
pub enum Command {
    /// Install and start a server; takes the flags of `kontiki server`
    #[command(
        args_override_self = true,
        next_line_help = true,
        override_usage = "kontiki install server --cluster-init [OPTIONS]\n       \
                          kontiki install server --join <URL> --token <TOKEN> [OPTIONS]"
    )]
    Server(Box<server::Arguments>),
    /// Install and start an agent; takes the flags of `kontiki agent`
    #[command(
        args_override_self = true,
        next_line_help = true,
        override_usage = "kontiki install agent --join <URL> --token <TOKEN> [OPTIONS]"
    )]
    Agent(Box<agent::Arguments>),
}

#[derive(clap::Args)]
pub struct UninstallArguments {
    /// Also delete the configuration and all data: the store, the keys, images, local volumes,
    /// local backups and pod logs
    #[arg(long)]
    purge: bool,
    #[command(flatten)]
    stop: StopFlags,
}

#[derive(clap::Args)]
pub struct ShutdownArguments {
    role: Role,
    #[arg(long, env = "MAINPID")]
    main_pid: Option<i32>,
}

/// `program` and `matches` cover the whole command line, including the parent commands.
pub fn run(command: &Command, program: &clap::Command, matches: &ArgMatches) -> Result<()> {
    let (program, matches) = invoked_subcommand(program, matches)?;
    let flags = FlagValues::new(program, matches);
    let (role, join) = match command {
        Command::Server(arguments) => {
            (Role::Server, server::validate_for_install(arguments, &flags)?)
        }
        Command::Agent(arguments) => (Role::Agent, Some(agent::validate_for_install(arguments)?)),
    };
    let (program, matches) = invoked_subcommand(program, matches)?;
    let installed = super::runtime()?.block_on(install::install(
        role,
        collect_settings(program, matches)?,
        join,
        print_progress,
    ))?;
    output::write(describe_installed(role, &installed))
}

pub fn uninstall(arguments: &UninstallArguments) -> Result<()> {
    let removed = super::runtime()?.block_on(install::uninstall(
        arguments.purge,
        arguments.stop.stop_timeout,
        print_progress,
    ))?;
    if removed.is_empty() {
        return output::line("No server or agent is installed on this machine.");
    }
    removed
        .iter()
        .try_for_each(|service| output::write(describe_uninstalled(service, arguments.purge)))
}

pub fn shut_down(arguments: &ShutdownArguments) -> Result<()> {
    super::runtime()?.block_on(install::on_stop(arguments.role, arguments.main_pid))
}

fn print_progress(text: &str) {
    // A closed output must not interrupt an installation halfway.
    drop(output::line(printable(text)));
}

fn invoked_subcommand<'a>(
    program: &'a clap::Command,
    matches: &'a ArgMatches,
) -> Result<(&'a clap::Command, &'a ArgMatches)> {
    matches
        .subcommand()
        .and_then(|(name, matches)| Some((program.find_subcommand(name)?, matches)))
        .context("no subcommand")
}

/// Collects the flags set by the command line, `--config` or the environment, making paths
/// absolute. The service inherits neither this process's environment nor its working directory.
fn collect_settings(command: &clap::Command, matches: &ArgMatches) -> Result<Settings> {
    let mut settings = Settings::new();
    for flag in command.get_arguments() {
        let Some(name) = flag.get_long() else { continue };
        let id = flag.get_id().as_str();
        if matches.value_source(id).is_none_or(|source| source == ValueSource::DefaultValue) {
            continue;
        }
        let is_path = path_flags::is_path(flag);
        let mut values = Vec::new();
        for value in matches.get_raw(id).into_iter().flatten() {
            let is_directory =
                name == "backup-location" && !value.as_encoded_bytes().starts_with(b"s3://");
            // A single dash stands for a standard stream.
            let value = if (is_path && value != "-") || is_directory {
                std::path::absolute(value)?
            } else {
                value.into()
            };
            values.push(
                value.to_str().with_context(|| format!("--{name} is not valid UTF-8"))?.to_owned(),
            );
        }
        settings.insert(name.to_owned(), values.join(","));
    }
    Ok(settings)
}

fn describe_installed(role: Role, installed: &InstalledService) -> String {
    let mut text = format!("The {role} {} is ready, and starts at every boot.\n", installed.name);
    let Some(kubeconfig) = installed.kubeconfig.as_deref().map(Path::display) else { return text };
    text += &format!("To use the cluster:\n  export KUBECONFIG={kubeconfig}\n");
    let Some(created) = &installed.created else {
        return text
            + "To add a machine, create a token with `kontiki token create --role server|agent`.\n";
    };
    if let Some(secret) = &created.backup_secret {
        text += &format!(
            "Copy {} to a safe place: no backup can be restored without it.\n",
            secret.display()
        );
    }
    text + &format!(
        "To add a server within 24 hours, run on its machine:\n  kontiki install server --join \
         {url} --token {}\n\
         To add an agent:\n  kontiki install agent --join {url} --token {}\n",
        created.server_token,
        created.agent_token,
        url = created.url
    )
}

fn describe_uninstalled(service: &UninstalledService, is_purged: bool) -> String {
    let kept = service
        .retained_paths
        .iter()
        .map(|path| path.display().to_string())
        .collect::<Vec<_>>()
        .join(" and ");
    let mut text = match (service.role, is_purged) {
        (role, false) => format!(
            "The {role} is uninstalled. Kept {kept}; `kontiki uninstall --purge` deletes all \
             data.\n"
        ),
        (role, true) if kept.is_empty() => {
            format!("The {role} is uninstalled, and its data is deleted.\n")
        }
        (role, true) => format!(
            "The {role} is uninstalled. Files that may belong to others remain in {kept}.\n"
        ),
    };
    if let Some(name) = &service.registered_name {
        let command = if service.role == Role::Server {
            "kontiki member remove"
        } else {
            "kubectl delete node"
        };
        text += &format!(
            "If the cluster still lists this machine, remove it there: {command} {name}\n"
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::Cli;

    #[test]
    fn the_given_flags_become_settings_with_absolute_paths() {
        let line = "kontiki install server --cluster-init --node-name a --tls-san b --tls-san c,d \
                    --data-dir data";
        let program = Cli::command();
        let matches = Cli::command().get_matches_from(line.split(' '));
        let (program, matches) = invoked_subcommand(&program, &matches).unwrap();
        let (program, matches) = invoked_subcommand(program, matches).unwrap();
        let data_dir = std::env::current_dir().unwrap().join("data").display().to_string();
        let expected = [
            ("cluster-init", "true"),
            ("name", "a"),
            ("tls-san", "b,c,d"),
            ("data-dir", &data_dir),
        ];
        assert_eq!(
            collect_settings(program, matches).unwrap(),
            expected.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
        );
    }

    #[test]
    fn every_service_flag_can_be_stored_in_the_configuration_file() {
        let program = Cli::command();
        for flag in ["server", "agent"]
            .into_iter()
            .flat_map(|role| program.find_subcommand(role).unwrap().get_arguments())
        {
            let is_list = matches!(flag.get_action(), clap::ArgAction::Append);
            assert!(
                flag.get_action().takes_values()
                    && (!is_list || flag.get_value_delimiter() == Some(',')),
                "{}",
                flag.get_id()
            );
        }
    }
}
