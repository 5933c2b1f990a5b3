//! Shell completion. The completion script invokes this program, which fetches resource and object
//! names from the cluster.

use std::{
    ffi::{OsStr, OsString},
    sync::OnceLock,
    time::Duration,
};

use anyhow::{Context, Result};
use clap::{Arg, Command, FromArgMatches};
use clap_complete::{ArgValueCompleter, CompleteEnv, CompletionCandidate, Shell, env::Shells};
use kontiki_proto::api;

use crate::{CONNECTION_HEADING, Connection, arguments, object, session::Session, targets::Target};

/// Set by the script to the name of its shell. The words to complete follow `--`.
const SHELL_VARIABLE: &str = "KONTIKI_COMPLETE";
/// Timeout for fetching candidates, during which the shell is blocked.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of objects to list.
const NAMES_MAX: i64 = 5000;
/// clap's script mishandles `--namespace=NAME` and names with colons, which bash splits into
/// several words.
const BASH_SCRIPT: &str = include_str!("completion.bash");

/// The command line that is being completed. clap passes only the current word to a completer.
static COMMAND_LINE: OnceLock<CommandLine> = OnceLock::new();

struct CommandLine {
    connection: Connection,
    /// The positional arguments before the cursor.
    operands: Vec<String>,
}

impl CommandLine {
    /// Returns `None` unless the words start a client command.
    fn parse(program: &Command, words: &[OsString]) -> Option<Self> {
        let matches = program.clone().ignore_errors(true).try_get_matches_from(words).ok()?;
        let (name, mut matches) = matches.subcommand()?;
        let mut command = program.find_subcommand(name)?;
        command.get_arguments().find(|flag| flag.get_help_heading() == Some(CONNECTION_HEADING))?;
        while let Some((name, inner)) = matches.subcommand() {
            command = command.find_subcommand(name)?;
            matches = inner;
        }
        let operands = command
            .get_positionals()
            .map(Arg::get_id)
            .filter_map(|id| matches.get_raw(id.as_str()))
            .flatten();
        Some(Self {
            connection: Connection::from_arg_matches(matches).ok()?,
            operands: operands.map(|operand| operand.to_string_lossy().into_owned()).collect(),
        })
    }
}

/// The script that registers completion in `shell`.
pub fn script(shell: Shell) -> Result<Vec<u8>> {
    if shell == Shell::Bash {
        return Ok(BASH_SCRIPT.into());
    }
    let shells = Shells::builtins();
    let mut script = Vec::new();
    let completer = shells
        .completer(&shell.to_string())
        .with_context(|| format!("no completion for {shell}"))?;
    completer.write_registration(SHELL_VARIABLE, "kontiki", "kontiki", "kontiki", &mut script)?;
    Ok(script)
}

/// If a completion script started this process, prints the candidates and returns true. Call it
/// before starting any thread.
pub fn complete_if_requested(program: impl Fn() -> Command) -> bool {
    let mut arguments: Vec<OsString> = std::env::args_os().collect();
    if std::env::var_os(SHELL_VARIABLE).is_none()
        || arguments.get(1).is_none_or(|argument| argument != "--")
    {
        return false;
    }
    let words = &mut arguments[2..];
    let cursor = std::env::var("_CLAP_COMPLETE_INDEX").ok().and_then(|index| index.parse().ok());
    let cursor = cursor.unwrap_or(words.len().saturating_sub(1)).min(words.len());
    arguments::move_subcommand_first(&mut words[..cursor]);
    let is_flag = words.get(cursor).is_some_and(|word| word.as_encoded_bytes().starts_with(b"-"));
    let program = if is_flag { program() } else { hide_flags(program()) };
    if let Some(line) = CommandLine::parse(
        &program,
        &arguments::rewrite_booleans(&program, words[..cursor].to_vec()),
    ) {
        drop(COMMAND_LINE.set(line));
    }
    let directory = std::env::current_dir().ok();
    // An error message would garble the user's command line.
    drop(
        CompleteEnv::with_factory(|| program.clone())
            .var(SHELL_VARIABLE)
            .try_complete(arguments, directory.as_deref()),
    );
    true
}

/// Hides all flags, so that completing an empty word offers only names. clap offers hidden flags
/// only if there is no other candidate.
fn hide_flags(command: Command) -> Command {
    let hide =
        |argument: Arg| if argument.is_positional() { argument } else { argument.hide(true) };
    command
        .disable_help_flag(true)
        .disable_version_flag(true)
        .mut_args(hide)
        .mut_subcommands(hide_flags)
}

/// Completes `TYPE NAME...` and `TYPE/NAME...`.
#[must_use]
pub fn objects() -> ArgValueCompleter {
    completer(async |session, operands, current| {
        match (current.split_once('/'), operands.first()) {
            (Some((kind, _)), _) => object_names(session, kind, &format!("{kind}/")).await,
            (None, Some(kind)) if !kind.contains('/') => object_names(session, kind, "").await,
            (None, Some(_)) => type_names(session, "", "/").await,
            (None, None) => {
                type_names(session, &current[..current.rfind(',').map_or(0, |comma| comma + 1)], "")
                    .await
            }
        }
    })
}

/// Completes `TYPE/NAME`.
#[must_use]
pub fn reference() -> ArgValueCompleter {
    completer(async |session, _, current| match current.split_once('/') {
        Some((kind, _)) => object_names(session, kind, &format!("{kind}/")).await,
        None => type_names(session, "", "/").await,
    })
}

/// Completes the names of the objects of `resource`, and `TYPE/NAME` once the slash is typed.
#[must_use]
pub fn names(resource: &'static str) -> ArgValueCompleter {
    completer(async move |session, _, current| match current.split_once('/') {
        Some((kind, _)) => object_names(session, kind, &format!("{kind}/")).await,
        None => object_names(session, resource, "").await,
    })
}

/// Filters the results of `list`, which receives the earlier operands and the current word. Any
/// error yields no candidates.
fn completer(
    list: impl AsyncFn(&Session, &[String], &str) -> Result<Vec<String>> + Send + Sync + 'static,
) -> ArgValueCompleter {
    ArgValueCompleter::new(move |current: &OsStr| {
        let (Some(line), Some(current)) = (COMMAND_LINE.get(), current.to_str()) else {
            return Vec::new();
        };
        let names = crate::block_on(async {
            let session = Session::new(&line.connection)?;
            tokio::time::timeout(FETCH_TIMEOUT, list(&session, &line.operands, current)).await?
        });
        let is_candidate = |name: &String| {
            name.starts_with(current) && is_shell_word(name) && !line.operands.contains(name)
        };
        names
            .unwrap_or_default()
            .into_iter()
            .filter(is_candidate)
            .map(CompletionCandidate::new)
            .collect()
    })
}

/// Whether a name is safe for the shell to insert unquoted. The names of RBAC objects may contain
/// any shell syntax.
fn is_shell_word(name: &str) -> bool {
    name.chars().all(|character| character.is_alphanumeric() || "-_.:,/@".contains(character))
}

async fn type_names(session: &Session, prefix: &str, suffix: &str) -> Result<Vec<String>> {
    let resources =
        session.discovery().await?.preferred().filter(|resource| resource.supports("get"));
    let mut names: Vec<_> = resources
        .map(|resource| format!("{prefix}{}{suffix}", resource.qualified_resource()))
        .collect();
    names.sort();
    Ok(names)
}

async fn object_names(session: &Session, kind: &str, prefix: &str) -> Result<Vec<String>> {
    let target = Target::all(&session.resolve(kind).await?, &session.namespace);
    // Request a table, whose rows include only object metadata.
    let list = Some(api::ListRequest { limit: NAMES_MAX, ..target.list_request() });
    let table = session.client.get_table(api::TableRequest { list, ..Default::default() }).await?;
    let name = |row: &api::TableRow| {
        Ok(format!(
            "{prefix}{}",
            object::text(&object::decode(row.object.as_ref())?["metadata"]["name"])
        ))
    };
    table.rows.iter().map(name).collect()
}
