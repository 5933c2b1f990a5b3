//! Runs the `console` blocks of docs/tutorial.md and compares their output.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{cluster::checked_stdout, host::Host};

pub const TESTS: &[(&str, crate::Test)] =
    &[("commands_print_the_documented_output", commands_print_the_documented_output)];

const PAGE: &str = include_str!("../../../docs/tutorial.md");

fn blocks(language: &'static str) -> impl Iterator<Item = &'static str> {
    PAGE.split("```").filter_map(move |block| block.strip_prefix(language))
}

fn commands_print_the_documented_output(host: &Host) -> Result<()> {
    host.write("hello.yaml", blocks("yaml").next().context("no manifest")?)?;
    // Stands in for systemd-resolved, on which older versions of curl rely.
    host.replace_file("/etc/hosts", "127.0.0.1 localhost hello.localhost\n")?;
    let steps: Vec<&str> =
        blocks("console").flat_map(|block| block.split("\n$ ").skip(1)).collect();
    ensure!(!steps.is_empty(), "no commands");
    for step in steps {
        let (line, expected) = step.split_once('\n').unwrap_or((step, ""));
        let output = shell(host, line).with_context(|| format!("$ {line}"))?;
        ensure!(
            matches_output(&Vec::from_iter(expected.lines()), &Vec::from_iter(output.lines())),
            "$ {line}\n{output}"
        );
    }
    Ok(())
}

fn shell(host: &Host, line: &str) -> Result<String> {
    let kontiki = host.command(&[]);
    let mut shell = Command::new("timeout");
    shell
        .args(["180", "sh", "-c", &format!("exec 2>&1; kontiki() {{ \"$0\" \"$@\"; }}; {line}")])
        .arg(kontiki.get_program());
    for (name, value) in kontiki.get_envs() {
        match value {
            Some(value) => shell.env(name, value),
            None => shell.env_remove(name),
        };
    }
    checked_stdout(&shell.current_dir(host.directory()).output()?)
}

/// `...` stands for any number of lines.
fn matches_output(expected: &[&str], output: &[&str]) -> bool {
    match expected {
        [] => output.is_empty(),
        ["...", rest @ ..] => {
            (0..=output.len()).any(|skipped| matches_output(rest, &output[skipped..]))
        }
        [line, rest @ ..] => output.first() == Some(line) && matches_output(rest, &output[1..]),
    }
}
