//! Generates `docs/configuration.md` from the flag definitions, and tests that the file is current.

use std::{
    collections::{BTreeMap, HashMap},
    path::Path,
};

use clap::{Arg, Args, Command};
use kontiki_ctl::{CONNECTION_HEADING, Connection};

use crate::{
    commands::{apiserver, store},
    flags::{Support, Table},
};

const INTRODUCTION: &str = "\
# Configuration reference

Every command with its flags. A flag that commands share is described under the first of them.
`make docs` generates this page from the flag definitions.

`kontiki server`, `agent`, `scheduler` and `controllers` take a setting from the command line, from the YAML file that `--config`
names, or from the environment, in that order of precedence.
The file is a map from flag names, without the dashes, to strings, numbers or booleans:

```yaml
cluster-cidr: 10.244.0.0/16
node-monitor-grace-period-seconds: 20
```

`kontiki apiserver` and `kontiki store` take the flags of kube-apiserver and etcd. Each is honoured, accepted because Kontiki meets
its purpose anyway, or refused unless it has its default value.

| Variable | Meaning |
|--|--|
| `KONTIKI_LOG` | Log filter, such as `debug` or `info,kontiki_kubelet=debug` |
| `KONTIKI_STATE` | Directory of the local clusters; `/var/lib/kontiki/clusters` by default |
";

/// Escapes text for a table cell.
fn cell(text: &str) -> String {
    text.replace('|', "\\|").replace('\n', " ").replace('<', "&lt;")
}

fn code(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!("`{}`", text.replace('|', "\\|")) }
}

fn argument_row(argument: &Arg) -> String {
    let name = argument
        .get_long()
        .map_or_else(|| argument.get_id().as_str().to_uppercase(), |long| format!("--{long}"));
    let defaults: Vec<_> =
        argument.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
    let default =
        if argument.is_required_set() { "required".to_owned() } else { code(&defaults.join(",")) };
    let variable = code(&argument.get_env().unwrap_or_default().to_string_lossy());
    let mut help = argument
        .get_long_help()
        .or(argument.get_help())
        .map(ToString::to_string)
        .unwrap_or_default();
    let values: Vec<_> =
        argument.get_possible_values().iter().map(|value| code(value.get_name())).collect();
    if !values.is_empty() && values != ["`true`", "`false`"] {
        help = format!("{help}. Values: {}", values.join(", "));
    }
    format!("| `{name}` | {default} | {variable} | {} |\n", cell(&help))
}

fn table_sections(table: &Table) -> String {
    let mut text = String::new();
    for (title, flags) in table.groups {
        if !title.is_empty() {
            text += &format!("\n### {title}\n");
        }
        text += "\n| Flag | Default | Description |\n|--|--|--|\n";
        for flag in *flags {
            let note = match flag.support {
                Support::Honoured => String::new(),
                Support::Accepted(reason) => format!(" **Accepted:** {reason}."),
                Support::Refused(reason) => format!(" **Refused:** {reason}."),
            };
            text += &format!(
                "| `--{}` | {} | {}.{} |\n",
                flag.name,
                code(flag.default),
                cell(flag.help),
                cell(&note)
            );
        }
    }
    text
}

/// The command under which each flag's table row first appears, by that row.
type FirstCommands = HashMap<String, String>;

/// The table of a command's own arguments, and links to the flags that earlier commands share.
fn argument_table(path: &str, arguments: &[&Arg], first_commands: &mut FirstCommands) -> String {
    let mut rows = String::new();
    let mut shared: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for argument in arguments {
        let row = argument_row(argument);
        match (argument.get_long(), first_commands.get(&row)) {
            (Some(long), Some(first)) => {
                shared.entry(first.clone()).or_default().push(format!("`--{long}`"));
            }
            _ => {
                rows += &row;
                first_commands.insert(row, path.to_owned());
            }
        }
    }
    let mut text = String::new();
    if !rows.is_empty() {
        text += &format!("\n| Flag | Default | Variable | Description |\n|--|--|--|--|\n{rows}");
    }
    for (first, flags) in shared {
        let anchor = first.replace(' ', "-");
        text += &format!("\nAs for [`{first}`](#{anchor}): {}.\n", flags.join(", "));
    }
    text
}

fn command_sections(path: &str, command: &Command, first_commands: &mut FirstCommands) -> String {
    let mut text = String::new();
    let table = match path {
        "kontiki apiserver" => Some(&apiserver::flags::TABLE),
        "kontiki store" => Some(&store::flags::TABLE),
        _ => None,
    };
    // `kontiki install ROLE` takes the same flags as `kontiki ROLE`, so they are listed only once.
    let is_listed =
        |argument: &&Arg| !argument.is_hide_set() && !path.starts_with("kontiki install ");
    let arguments: Vec<&Arg> = command.get_arguments().filter(is_listed).collect();
    if !command.has_subcommands() || !arguments.is_empty() {
        text += &format!(
            "\n## {path}\n\n{}.\n",
            command.get_about().map(ToString::to_string).unwrap_or_default()
        );
    }
    if let Some(table) = table {
        text += &format!(
            "Each flag is also a variable: `--some-flag` is `{}`.\n",
            table.env_var_name("some-flag")
        );
        text += &table_sections(table);
    } else {
        text += &argument_table(path, &arguments, first_commands);
    }
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        text += &command_sections(
            &format!("{path} {}", subcommand.get_name()),
            subcommand,
            first_commands,
        );
    }
    text
}

/// The flags that all client commands share.
fn connection_section() -> String {
    let rows: String =
        Connection::augment_args(Command::new("")).get_arguments().map(argument_row).collect();
    let introduction =
        "Every [client command](cli.md) also takes these flags, before or after its name.";
    format!(
        "\n\
         ## {CONNECTION_HEADING}\n\
         \n\
         {introduction}\n\
         \n\
         | Flag | Default | Variable | Description |\n\
         |--|--|--|--|\n\
         {rows}"
    )
}

#[test]
fn the_configuration_reference_is_current() {
    let hide_shared = |flag: Arg| {
        if flag.get_help_heading() == Some(CONNECTION_HEADING) { flag.hide(true) } else { flag }
    };
    let program = crate::program().mut_subcommands(|command| command.mut_args(hide_shared));
    let mut page = INTRODUCTION.to_owned()
        + &connection_section()
        + &command_sections("kontiki", &program, &mut FirstCommands::new());
    for (name, table) in
        [("gateway", &store::gateway::TABLE), ("grpc-proxy", &store::grpc_proxy::TABLE)]
    {
        page += &format!("\n## kontiki store {name} start\n{}", table_sections(table));
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/configuration.md");
    if std::env::var_os("KONTIKI_UPDATE_DOCS").is_some() {
        std::fs::write(&path, &page).unwrap();
    }
    assert!(
        std::fs::read_to_string(&path).unwrap() == page,
        "docs/configuration.md is outdated; run `make docs`"
    );
}
