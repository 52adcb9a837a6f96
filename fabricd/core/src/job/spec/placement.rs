//! Finds settings that stand where they would have no effect, or another effect than their author expects. Only new job
//! files are checked, because a stored job must keep its meaning.

use alloc::format;
use alloc::string::String;

use kos_types::Result;

use super::error::{SpecError, spec_error};
use super::keys::KEYS;
use super::{invalid, is_yaml, program};

/// Checks a job file that [`super::normalize`] has returned.
///
/// # Errors
/// `Invalid`, with the line number and the remedy.
pub fn check_placement(text: &[u8]) -> Result<()> {
    if program::is_program(text) {
        return Ok(());
    }
    let text = String::from_utf8_lossy(text);
    let misplaced = match text.starts_with("#!") {
        true => option_below_header(&text),
        false if is_yaml(&text) => None,
        false => key_below_env(&text),
    };
    misplaced.map_or(Ok(()), |error| Err(invalid(&error)))
}

fn numbered(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..).zip(text.lines().map(str::trim))
}

/// Slurm ignores an `#SBATCH` line below the first command, and scripts rely on that, so only `#KOS` lines count.
fn option_below_header(script: &str) -> Option<SpecError> {
    let body = numbered(script).skip_while(|(_, line)| line.is_empty() || line.starts_with('#'));
    // The options below another `#!` belong to a script that this script writes.
    let mut own = body.take_while(|(_, line)| !line.contains("#!/"));
    let is_option =
        |line: &str| line.strip_prefix("#KOS").is_some_and(|rest| rest.trim_start().starts_with("--"));
    let (number, _) = own.find(|(_, line)| is_option(line))?;
    Some(spec_error(
        number,
        "a #KOS line below the first command has no effect: move it to the top of the script",
    ))
}

/// In TOML, every key below `[env]` belongs to that table.
fn key_below_env(document: &str) -> Option<SpecError> {
    let is_env = |line: &str| {
        line.strip_prefix('[')
            .and_then(|rest| rest.split_once(']'))
            .is_some_and(|(name, _)| name.trim() == "env")
    };
    let table = numbered(document).skip_while(|(_, line)| !is_env(line)).skip(1);
    table.take_while(|(_, line)| !line.starts_with('[')).find_map(|(number, line)| {
        let key = line.split_once('=')?.0.trim_end();
        let why = || {
            format!(
                "`{key}` is below [env], so it would set a variable: move it above [env], or write \"{key}\" in quotes \
                 if you mean a variable"
            )
        };
        KEYS.split(',').any(|known| known.trim() == key).then(|| spec_error(number, why()))
    })
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;

    #[test]
    fn misplaced_settings_are_refused_with_their_line() {
        for (text, line) in [
            ("#!/bin/sh\nset -e\n#KOS --mem=1G\nrun\n", Some(3)),
            ("command = 'x'\n[env] # variables\nA = 'b'\nmem = '1G'\n", Some(4)),
            ("#!/bin/sh\n#KOS --mem=1G\n\nrun\n#SBATCH -t 5\n##KOS --cpus=2\n#KOS is fast\n", None),
            ("#!/bin/sh\ncat > next <<END\n#!/bin/sh\n#KOS --mem=1G\nEND\n", None),
            ("command = 'x'\nmem = '1G'\n[env]\nMEM = 'a'\n\"mem\" = 'b'\n", None),
            ("command = 'x'\nenv = { mem = 'a' }\n", None),
        ] {
            let refusal = check_placement(text.as_bytes()).err().map(|e| e.step().to_string());
            let found =
                refusal.as_ref().and_then(|why| why.strip_prefix("line ")?.split(':').next()?.parse().ok());
            assert_eq!(found, line, "{text}: {refusal:?}");
        }
    }
}
