//! Renders `docs/reference/cli.md` from the definition of the command line. A test compares the file with it,
//! and writes the file if run as `UPDATE_DOCS=1 make check P=cli`.

use std::collections::{BTreeMap, HashMap};

use clap::{Arg, ArgAction, Command, CommandFactory};

use super::help_groups::GROUPS;
use crate::Cli;

const HEAD: &str = "\
# CLI reference

Every command of `starling`, with the text that `starling help COMMAND` prints. [CLI conventions](cli-conventions.md)
covers connecting and logging in, output formats, environment variables and exit codes.

<!-- Rendered from node/cli/src/; `UPDATE_DOCS=1 make check P=cli` writes it. -->
";

/// Placeholder for the flags of `serve` that have a page of their own.
const SETTINGS: &str =
    "\nEvery [configuration key](configuration.md) is also a flag, such as `--rest-port`.\n";

/// If a command has this many flags of an earlier one, it links to them instead of repeating their rows.
const SHARED_FLAGS_MIN: usize = 4;

/// The command in whose table each row first appears.
type FirstUses = HashMap<String, String>;

fn render() -> String {
    let mut first_uses = FirstUses::new();
    let mut starling = Cli::command();
    starling.build();
    let mut page = format!("{HEAD}\n| Task | Commands |\n|---|---|\n");
    for (heading, names) in GROUPS {
        let links: Vec<String> = names.iter().map(|name| format!("[{name}](#starling-{name})")).collect();
        page += &format!("| {heading} | {} |\n", links.join(", "));
    }
    page += "\n## Global options\n\nEvery command takes `-h` or `--help`. `starling --version` prints the release.\n";
    page += &table(starling.get_arguments().filter(|argument| argument.is_global_set()));
    for (heading, names) in GROUPS {
        page += &format!("\n## {heading}\n");
        for command in names.iter().filter_map(|name| starling.find_subcommand(name)) {
            page += &section(command, "starling", &mut first_uses);
        }
    }
    page
}

/// Describes a command and the commands below it.
fn section(command: &Command, parent: &str, first_uses: &mut FirstUses) -> String {
    let path = format!("{parent} {}", command.get_name());
    let level = if parent == "starling" { "###" } else { "####" };
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    let mut text = format!("\n{level} {path}\n\n{}.\n", markdown(&about));
    if !command.is_subcommand_required_set() {
        let usage = command.clone().render_usage().to_string();
        let forms: Vec<&str> = usage.trim_start_matches("Usage:").lines().map(str::trim).collect();
        text += &format!("\n```text\n{}\n```\n", forms.join("\n"));
    }

    let is_serve = path == "starling serve";
    let is_listed = |argument: &&Arg| {
        let is_help = matches!(argument.get_action(), ArgAction::Help | ArgAction::Version);
        let is_setting = is_serve && argument.get_help_heading().is_some();
        !(is_help || is_setting || argument.is_global_set() || argument.is_hide_set())
    };
    let arguments = command.get_positionals().chain(command.get_arguments().filter(|it| !it.is_positional()));
    text += &table_without_repeats(arguments.filter(is_listed).collect(), &path, first_uses);
    if is_serve {
        text += SETTINGS;
    }
    if let Some(notes) = command.get_after_help() {
        text += &format!("\n```text\n{notes}\n```\n");
    }

    for subcommand in command
        .get_subcommands()
        .filter(|subcommand| !subcommand.is_hide_set() && subcommand.get_name() != "help")
    {
        text += &section(subcommand, &path, first_uses);
    }

    text
}

fn table_without_repeats(mut arguments: Vec<&Arg>, path: &str, first_uses: &mut FirstUses) -> String {
    let mut by_command: BTreeMap<String, Vec<&Arg>> = BTreeMap::new();
    for &argument in arguments.iter().filter(|argument| !argument.is_positional()) {
        let first = first_uses.entry(row(argument)).or_insert_with(|| path.to_owned());
        by_command.entry(first.clone()).or_default().push(argument);
    }
    by_command.retain(|first, shared| first != path && shared.len() >= SHARED_FLAGS_MIN);

    let mut links = String::new();
    for (first, shared) in by_command {
        arguments.retain(|argument| !shared.contains(argument));
        let flags = Vec::from_iter(shared.iter().filter_map(|it| Some(format!("`--{}`", it.get_long()?))));
        links += &format!("\nAs for [`{first}`](#{}): {}.\n", first.replace(' ', "-"), flags.join(", "));
    }
    table(arguments.into_iter()) + &links
}

fn row(argument: &Arg) -> String {
    format!("| `{}` | {} |\n", name(argument).replace('|', "\\|"), description(argument))
}

/// Returns nothing if there are no arguments.
fn table<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let rows: String = arguments.map(row).collect();
    if rows.is_empty() { rows } else { format!("\n| Argument | Description |\n|---|---|\n{rows}") }
}

fn name(argument: &Arg) -> String {
    let value =
        argument.get_value_names().and_then(<[_]>::first).map(ToString::to_string).unwrap_or_default();
    let Some(long) = argument.get_long() else { return value };
    let short = argument.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    if argument.get_action().takes_values() {
        format!("{short}--{long} {value}")
    } else {
        format!("{short}--{long}")
    }
}

fn description(argument: &Arg) -> String {
    let help = argument.get_help().map(ToString::to_string).unwrap_or_default();
    assert!(!help.is_empty(), "the argument '{}' has no help text", argument.get_id());
    let (help, described_default) =
        match help.strip_suffix(']').and_then(|help| help.split_once(" [default: ")) {
            Some((help, default)) => (help, Some(markdown(default))),
            None => (help.as_str(), None),
        };
    let mut text = format!("{}.", markdown(help));
    if !argument.get_action().takes_values() {
        return text;
    }

    // The output formats are explained once, on the page of conventions.
    let explains_values = argument.get_id() != "output";
    let values = argument.get_possible_values().into_iter().map(|value| match value.get_help() {
        Some(help) if explains_values => format!("`{}` ({})", value.get_name(), markdown(&help.to_string())),
        _ => format!("`{}`", value.get_name()),
    });
    let values: Vec<String> = values.collect();
    if !values.is_empty() {
        text += &format!(" One of {}.", values.join(", "));
    }

    let default =
        if argument.is_hide_default_value_set() { None } else { argument.get_default_values().first() };
    if let Some(default) = described_default.or_else(|| default.map(|value| format!("`{}`", value.display())))
    {
        text += &format!(" Default: {default}.");
    }

    if let Some(variable) = argument.get_env() {
        text += &format!(" Environment: `{}`.", variable.display());
    }
    text
}

/// Escapes what Markdown would take for a table cell, emphasis or HTML. After splitting at backticks, the parts with
/// an odd index are code spans, in which only `|` needs escaping.
fn markdown(text: &str) -> String {
    let escaped = |(index, part): (usize, &str)| match index % 2 {
        0 => part.replace('*', "\\*").replace('<', "\\<"),
        _ => part.to_owned(),
    };
    text.split('`').enumerate().map(escaped).collect::<Vec<_>>().join("`").replace('|', "\\|")
}

#[test]
#[allow(clippy::unwrap_used)]
fn the_reference_page_matches_the_help() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/cli.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(path, render()).unwrap();
    }
    assert!(
        std::fs::read_to_string(path).unwrap() == render(),
        "docs/reference/cli.md is old; UPDATE_DOCS=1 make check P=cli writes it"
    );
}
