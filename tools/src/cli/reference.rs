//! Generates docs/reference/commands.md from the help, and checks that the page is current.

use super::commands::Args;
use super::examples::{self, GROUPS};
use super::help::EXIT_CODES;
use clap::{Arg, Command, CommandFactory};
use std::collections::BTreeMap;
use std::path::Path;

const PAGE: &str = "docs/reference/commands.md";
const UPDATE_VARIABLE: &str = "KOS_UPDATE_REFERENCE";
const MOUNT_HELP: &str = include_str!("../../mount/src/help.txt");

fn regenerate_command() -> String {
    format!("{UPDATE_VARIABLE}=1 cargo test -p kos-tools --lib cli::reference")
}

fn page() -> String {
    let mut root = Args::command().disable_help_subcommand(true);
    root.build();
    let mut page = format!(
        "<!-- Generated from the help texts. Do not edit; regenerate with: {} -->\n\n# Command reference\n\n\
         This page lists the commands of `kos`, followed by [mount.kosfs](#mountkosfs). \
         `kos help COMMAND` prints the same text.\n\n{EXIT_CODES} \
         A command with other exit codes lists them in its section.\n\n| Group | Commands |\n|---|---|\n",
        regenerate_command()
    );
    for (heading, names) in GROUPS {
        let links: Vec<String> = names.iter().map(|name| format!("[{name}](#kos-{name})")).collect();
        page += &format!("| {heading} | {} |\n", links.join(", "));
    }
    let mut described = DescribedOptions::new();
    for (heading, names) in GROUPS {
        page += &format!("\n## {heading}\n");
        for name in *names {
            page += &section(name, root.find_subcommand(name).expect("a command in a group"), &mut described);
        }
    }
    page + &format!("\n## mount.kosfs\n\n```text\n{MOUNT_HELP}```\n")
}

/// For each table row, the first command that has it.
type DescribedOptions = BTreeMap<String, String>;

fn section(name: &str, command: &Command, described: &mut DescribedOptions) -> String {
    let level = if name.contains(' ') { "####" } else { "###" };
    let about = command.get_long_about().or_else(|| command.get_about()).expect("a description").to_string();
    // The first line of the help text is a summary without a full stop. Add the full stop.
    let about = about
        .split_once('\n')
        .map_or_else(|| format!("{about}."), |(summary, rest)| format!("{summary}.\n{rest}"));
    let usage = command.clone().render_usage().to_string();
    let mut text =
        format!("\n{level} kos {name}\n\n{about}\n\n```text\n{}\n```\n", usage.trim_start_matches("Usage: "));
    if command.has_subcommands() {
        let subsection = |subcommand: &Command| {
            section(&format!("{name} {}", subcommand.get_name()), subcommand, described)
        };
        let visible = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
        return text + &visible.map(subsection).collect::<String>();
    }
    let mut args: Vec<&Arg> =
        command.get_arguments().filter(|arg| !arg.is_hide_set() && arg.get_id() != "help").collect();
    args.sort_by_key(|arg| !arg.is_positional());
    let mut repeated = BTreeMap::<String, Vec<String>>::new();
    args.retain(|arg| {
        let first = described.entry(row(arg)).or_insert_with(|| name.to_owned());
        let Some(long) = arg.get_long().filter(|_| first != name) else { return true };
        repeated.entry(first.clone()).or_default().push(format!("`--{long}`"));
        false
    });
    for group in args.chunk_by(|one, other| one.get_help_heading() == other.get_help_heading()) {
        text += &group[0].get_help_heading().map(|heading| format!("\n**{heading}**\n")).unwrap_or_default();
        text += "\n| Argument | Description |\n|---|---|\n";
        text.extend(group.iter().map(|arg| row(arg)));
    }
    for (first, options) in repeated {
        text += &format!(
            "\nOptions shared with [kos {first}](#kos-{}): {}.\n",
            first.replace(' ', "-"),
            options.join(", ")
        );
    }
    let examples: Vec<String> =
        examples::of(name).map(|example| format!("# {}\n{}\n", example.comment, example.line)).collect();
    text += &format!("\n```sh\n{}```\n", examples.join("\n"));
    text + &command.get_after_help().map(|exit_codes| format!("\n{exit_codes}\n")).unwrap_or_default()
}

fn row(arg: &Arg) -> String {
    let short = arg.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    let mut help = format!("{}.", arg.get_help().expect("a description"));
    if arg.get_action().takes_values() {
        for value in arg.get_possible_values() {
            help += &format!(" `{}`: {}.", value.get_name(), value.get_help().expect("a description"));
        }
        help.extend(
            arg.get_default_values().first().map(|value| format!(" Default: `{}`.", value.display())),
        );
    }
    help.extend(arg.get_env().map(|name| format!(" Environment variable: `{}`.", name.display())));
    if let Some((before, after)) = help.split_once(" [default: ") {
        help = format!("{before}. Default: {}", after.replacen(']', "", 1));
    }
    // Escape `|`, which would end the table cell, and `$`, which would start a formula on GitHub.
    let help = help.replace('|', "\\|").replace('$', "\\$");
    format!("| `{}` | {help} |\n", format!("{short}{arg}").replace('|', "\\|"))
}

#[test]
fn command_reference_is_current() {
    // Cargo runs the tests of a package in the package's directory.
    let path = Path::new("..").join(PAGE);
    if std::env::var_os(UPDATE_VARIABLE).is_some() {
        std::fs::write(&path, page()).expect("write the page");
    }
    let stored = std::fs::read_to_string(&path).expect("read the page");
    assert!(stored == page(), "{PAGE} is outdated; regenerate it with: {}", regenerate_command());
}
