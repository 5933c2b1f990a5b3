//! `kontiki install`: writes a service's files and starts it. If the service exits, the previous
//! installation is restored.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use jiff::Timestamp;
use kontiki_host::files::{PUBLIC_FILE_MODE, SECRET_FILE_MODE, remove_if_exists, write_atomically};
use kontiki_node::{files, preflight};

use super::{
    Progress,
    config::{self, Layout, Settings},
    environment, mount_dependency, read_optional,
    ready::{self, Outcome},
    service,
    unit::{self, Status},
};
use crate::{
    join_client::JoinConfig, operator::Cluster, protocol::Role, state::State, token::Token,
};

const EXECUTABLE_MODE: u32 = 0o755;
const TOKEN_TTL: Duration = Duration::from_hours(24);

/// A service that is ready.
pub struct InstalledService {
    /// The machine's name in the cluster.
    pub name: String,
    /// The admin kubeconfig, on a server.
    pub kubeconfig: Option<PathBuf>,
    /// Present if this installation created the cluster.
    pub created: Option<NewCluster>,
}

/// Join information and the backup secret of a new cluster.
pub struct NewCluster {
    /// The URL to join.
    pub url: String,
    /// Join token for additional servers.
    pub server_token: Token,
    /// Join token for agents.
    pub agent_token: Token,
    /// The generated secret that encrypts backups, unless the operator supplied one.
    pub backup_secret: Option<PathBuf>,
}

/// A file with its contents before and after the installation. `None` means that it does not exist.
struct FileChange {
    path: PathBuf,
    mode: u32,
    old: Option<Vec<u8>>,
    new: Option<Vec<u8>>,
}

impl FileChange {
    fn new(path: PathBuf, mode: u32, new: Option<Vec<u8>>) -> Result<Self> {
        Ok(Self { old: read_optional(&path)?, path, mode, new })
    }

    fn write(&self, contents: Option<&[u8]>) -> Result<()> {
        match contents {
            Some(contents) => write_atomically(&self.path, contents, self.mode),
            None => remove_if_exists(&self.path),
        }
    }
}

/// Installs or reconfigures the service, and returns once it is ready. `settings` are valid flags
/// of the role, with absolute paths, and `join` is the server and token parsed from them.
pub async fn install(
    role: Role,
    mut settings: Settings,
    join: Option<JoinConfig>,
    progress: Progress,
) -> Result<InstalledService> {
    super::check_host()?;
    let layout = Layout::new(role, &settings);
    let previous_status = service::status(role).await?;
    check_conflicts(&layout, previous_status).await?;
    if layout.is_node {
        preflight::check()?;
    }
    let is_new = State::read(&layout.state_dir())?.is_none();
    // Store the token itself, because the token file may be temporary or a pipe.
    settings.remove("token-file");
    match join.as_ref().map(|join| &join.token) {
        Some(Ok(token)) => drop(settings.insert("token".to_owned(), token.to_string())),
        Some(Err(reason)) if is_new => bail!("{reason}"),
        _ => {}
    }
    let changes = plan(role, &settings)?;
    let join_url = join.map(|join| join.server.to_string());
    let cause = match apply(role, &changes, progress).await {
        Ok(started) => match ready::wait(&layout, join_url.as_deref(), started, progress).await? {
            Outcome::Ready(name) => {
                let created = if is_new && join_url.is_none() {
                    Some(describe_cluster(&layout, &settings).await?)
                } else {
                    None
                };
                return Ok(InstalledService {
                    name,
                    kubeconfig: (role == Role::Server).then_some(layout.kubeconfig),
                    created,
                });
            }
            Outcome::Exited(cause) => cause,
        },
        Err(error) => format!("{error:#}"),
    };
    let failure = format!("the {role} did not start: {cause}");
    match revert(role, &changes, previous_status).await {
        Ok(()) if previous_status.is_installed() => {
            bail!("{failure}\nIts previous configuration was restored.")
        }
        Ok(()) => bail!("{failure}\nThe service was removed again."),
        Err(error) => bail!("{failure}\nUndoing the installation failed too: {error:#}"),
    }
}

async fn check_conflicts(layout: &Layout, status: Status) -> Result<()> {
    let other = if layout.role == Role::Server { Role::Agent } else { Role::Server };
    ensure!(
        !service::status(other).await?.is_installed(),
        "{} is installed, and a machine has only one role; run `kontiki uninstall` first",
        unit::name(other)
    );
    let path = unit::path(layout.role);
    ensure!(
        read_optional(&path)?.is_none_or(|text| unit::is_generated(&text)),
        "{} was not written by `kontiki install`; remove or unmask it first",
        path.display()
    );
    if status.is_installed()
        && let Some(installed) = Layout::read(layout.role)?
    {
        installed.check_change(layout)?;
    }
    Ok(())
}

fn plan(role: Role, settings: &Settings) -> Result<Vec<FileChange>> {
    let executable = std::env::current_exe().context("find this program")?;
    let program = unit::program(&executable);
    let text = unit::render(role, program).into_bytes();
    // Use the packaged unit if it is identical: a copy in /etc would override the unit from future
    // package upgrades.
    let is_packaged =
        unit::packaged_paths(role).iter().find_map(|path| std::fs::read(path).ok()).as_ref()
            == Some(&text);
    let binary_copy = (program == Path::new(unit::PRIVATE_PROGRAM))
        .then(|| files::read(&executable))
        .transpose()?;
    let mut config = FileChange::new(
        config::path(role),
        SECRET_FILE_MODE,
        Some(config::render(role, settings)?.into_bytes()),
    )?;
    // After a failed first start, `kontiki uninstall --purge` needs the file to find the data
    // directory.
    config.old = config.old.or_else(|| config.new.clone());
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    let variables = environment::render(settings, variables).map(String::into_bytes);
    let mut environment = FileChange::new(environment::path(role), SECRET_FILE_MODE, variables)?;
    // sudo drops most variables, so keep the existing file if none are set.
    environment.new = environment.new.or_else(|| environment.old.clone());
    let previous =
        config.old.as_deref().and_then(|text| config::parse(text).ok()).unwrap_or_default();
    ensure!(
        !environment::exposes_s3_key(
            &previous,
            settings,
            environment.new.as_deref().unwrap_or_default()
        ),
        "without backups to S3, plugins would inherit their key; repeat --backup-location, or \
         delete the AWS_* lines in {}",
        environment.path.display()
    );
    Ok(vec![
        config,
        environment,
        FileChange::new(unit::PRIVATE_PROGRAM.into(), EXECUTABLE_MODE, binary_copy)?,
        FileChange::new(unit::path(role), PUBLIC_FILE_MODE, (!is_packaged).then_some(text))?,
        FileChange::new(
            mount_dependency::path(role),
            PUBLIC_FILE_MODE,
            Some(mount_dependency::render(&Layout::new(role, settings)).into()),
        )?,
    ])
}

/// Writes the files and restarts the service. Returns the time of the start.
async fn apply(role: Role, changes: &[FileChange], progress: Progress) -> Result<Timestamp> {
    changes.iter().try_for_each(|change| change.write(change.new.as_deref()))?;
    progress(&format!("Wrote {}. Starting {}...", config::path(role).display(), unit::name(role)));
    service::set_enabled(role, true).await?;
    service::reload_units().await?;
    service::stop(role).await?;
    let started = Timestamp::now();
    service::start(role).await?;
    Ok(started)
}

async fn revert(role: Role, changes: &[FileChange], previous_status: Status) -> Result<()> {
    service::stop(role).await?;
    service::set_enabled(role, previous_status.is_enabled).await?;
    changes.iter().try_for_each(|change| change.write(change.old.as_deref()))?;
    Path::new(unit::PRIVATE_PROGRAM).parent().into_iter().for_each(super::remove_if_empty);
    mount_dependency::path(role).parent().into_iter().for_each(super::remove_if_empty);
    service::reload_units().await?;
    if previous_status.is_active { service::start(role).await } else { Ok(()) }
}

/// Creates new join tokens, because the server does not log its initial ones to the journal.
async fn describe_cluster(layout: &Layout, settings: &Settings) -> Result<NewCluster> {
    let backup_secret = layout.state_dir().join("backup-secret");
    let backup_secret = (backup_secret.exists() && !settings.contains_key("backup-secret-file"))
        .then_some(backup_secret);
    let create = async {
        let cluster = Cluster::open(Some(&layout.kubeconfig))?;
        let server_token = cluster.create_token(Role::Server, Some(TOKEN_TTL)).await?;
        let agent_token = cluster.create_token(Role::Agent, Some(TOKEN_TTL)).await?;
        anyhow::Ok(NewCluster { url: cluster.url, server_token, agent_token, backup_secret })
    };
    create.await.context(
        "the server is installed and ready, but has no join tokens; `kontiki token create` \
         creates one",
    )
}
