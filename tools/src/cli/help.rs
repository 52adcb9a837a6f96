//! Lays out the help: groups the commands, adds examples and exit codes, and wraps long descriptions.

use super::commands::Args;
use super::examples::{self, GROUPS};
use clap::{Arg, Command, CommandFactory};

/// The default help text about exit codes. A command can override it with clap's `after_help`.
pub(super) const EXIT_CODES: &str = "Exit codes: 0 success, 1 failure, 2 usage error, 3 not running.";
/// Line width of a command's description.
const TEXT_WIDTH: usize = 100;
/// Line width of an option's description, which the help indents.
const OPTION_WIDTH: usize = 80;
/// Separates the groups of commands in `kos --help`. The seemingly blank line contains a space, because
/// scripts read the list of commands only up to the first empty line.
const GROUP_SEPARATOR: &str = "\n \n";

/// Returns the definition of the command line with its complete help.
pub(crate) fn command() -> Command {
    let root = Args::command();
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\nCommands:\n{}\n\nOptions:\n{{options}}\n\n\
         Run `kos help COMMAND` for the options and examples of a command.",
        command_list(&root)
    );
    root.help_template(template).mut_subcommands(|command| complete("", command))
}

/// Lists the visible commands under their headings.
fn command_list(root: &Command) -> String {
    let width = GROUPS.iter().flat_map(|(_, names)| names.iter().map(|name| name.len())).max().unwrap_or(0);
    let line = |command: &Command| {
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        format!("\n  {:width$}  {about}", command.get_name())
    };
    let group = |(heading, names): &(&str, &[&str])| {
        let lines: String = names.iter().filter_map(|name| root.find_subcommand(name)).map(line).collect();
        format!(" {heading}{lines}")
    };
    GROUPS.iter().map(group).collect::<Vec<_>>().join(GROUP_SEPARATOR)
}

/// Adds examples and exit codes to the help of a command and its subcommands, and wraps the text. `parent` is
/// the parent command's name plus a space, or empty for a top-level command.
fn complete(parent: &str, mut command: Command) -> Command {
    if command.is_hide_set() {
        return command;
    }
    let name = format!("{parent}{}", command.get_name());
    if let Some(about) = command.get_long_about().map(ToString::to_string) {
        command = command.long_about(wrap(&about, TEXT_WIDTH));
    }
    let examples: String = examples::of(&name)
        .map(|example| format!("  # {}\n  {}\n\n", example.comment, example.line))
        .collect();
    let exit_codes = command.get_after_help().map_or_else(|| EXIT_CODES.to_owned(), ToString::to_string);
    command
        .after_help(format!("Examples:\n{examples}{}", wrap(&exit_codes, TEXT_WIDTH)))
        .mut_args(wrap_description)
        .mut_subcommands(|subcommand| complete(&format!("{name} "), subcommand))
}

fn wrap_description(arg: Arg) -> Arg {
    match arg.get_help().map(ToString::to_string) {
        Some(help) => arg.help(wrap(&help, OPTION_WIDTH)),
        None => arg,
    }
}

/// Wraps `text` to `width` columns. Never breaks before a word that starts with a hyphen, because the new
/// line would look like the definition of an option.
fn wrap(text: &str, width: usize) -> String {
    let wrap_line = |line: &str| {
        let (mut wrapped, mut column) = (String::new(), 0);
        for word in line.split_whitespace() {
            let len = word.chars().count();
            if column > 0 {
                let fits = column + 1 + len <= width || word.starts_with('-');
                wrapped.push(if fits { ' ' } else { '\n' });
                column = if fits { column + 1 } else { 0 };
            }
            wrapped.push_str(word);
            column += len;
        }
        wrapped
    };
    text.lines().map(wrap_line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::examples::EXAMPLES;
    use super::*;

    /// Returns every visible command with its full name, such as `snap send`.
    fn visible_commands(parent: &str, command: &Command) -> Vec<(String, Command)> {
        let mut found = Vec::new();
        for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
            let name = format!("{parent}{}", subcommand.get_name());
            found.extend(visible_commands(&format!("{name} "), subcommand));
            found.push((name, subcommand.clone()));
        }
        found
    }

    /// Finds each `kos` invocation in a shell command line, and splits that invocation into words.
    fn calls(line: &str) -> Vec<Vec<String>> {
        let line = line.replace("TOKEN", &"0".repeat(64));
        let call = |stage: &str| {
            let words = stage.split_whitespace().skip_while(|&word| word != "kos");
            words.take_while(|word| !["<", ">", "&&"].contains(word)).map(str::to_owned).collect::<Vec<_>>()
        };
        line.split(" | ").map(call).filter(|words| !words.is_empty()).collect()
    }

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let root = Args::command();
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
        let mut commands: Vec<&str> = visible.map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, commands, "update GROUPS in tools/src/cli/examples.rs");
    }

    #[test]
    fn every_command_and_option_has_a_description() {
        for (name, command) in visible_commands("", &Args::command()) {
            assert!(command.get_about().is_some(), "kos {name} has no description");
            for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
                let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
                assert!(!help.is_empty(), "kos {name}: {} has no description", arg.get_id());
                for value in arg.get_possible_values().iter().filter(|_| arg.get_action().takes_values()) {
                    assert!(
                        value.get_help().is_some(),
                        "kos {name}: {} has no description",
                        value.get_name()
                    );
                }
            }
        }
    }

    #[test]
    fn every_command_shows_an_example() {
        for (name, mut command) in visible_commands("", &command()) {
            let help = command.render_long_help().to_string();
            let examples = help.split_once("\nExamples:\n").map_or("", |(_, examples)| examples);
            assert!(examples.contains(&format!("kos {name}")), "add kos {name} to tools/src/cli/examples.rs");
        }
    }

    #[test]
    fn every_example_parses_and_calls_its_command() {
        for (name, _, line) in EXAMPLES {
            let calls = calls(line);
            let is_own =
                |words: &Vec<String>| format!("{} ", words.join(" ")).starts_with(&format!("kos {name} "));
            assert!(calls.iter().any(is_own), "{line:?} does not call kos {name}");
            for words in calls {
                if let Err(error) = command().try_get_matches_from(words) {
                    panic!("{line:?} does not parse: {error}");
                }
            }
        }
    }

    #[test]
    fn command_list_ends_at_the_first_empty_line() {
        let help = command().render_help().to_string();
        let (_, list) = help.split_once("Commands:\n").expect("the list of commands");
        let lines = list.lines().take_while(|line| !line.is_empty());
        let listed: Vec<&str> = lines.filter_map(|line| line.strip_prefix("  ")?.split(' ').next()).collect();
        let grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        assert_eq!(listed, grouped);
    }

    #[test]
    fn wrap_keeps_paragraphs_and_starts_no_line_with_an_option() {
        assert_eq!(wrap("one two three\n\nfour", 7), "one two\nthree\n\nfour");
        assert_eq!(wrap("one two --three four", 7), "one two --three\nfour");
    }
}
