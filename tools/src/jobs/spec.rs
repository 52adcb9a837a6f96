//! Builds a job specification from the command and options given to `kos submit`.

use kos_types::quoted;

/// Returns the specification as TOML. Validating the keys and values is left to the leader.
pub(super) fn to_toml(options: &[(&str, Vec<String>)], command: &[String]) -> String {
    let mut out = format!("command = {}\n", list(command));
    for (key, values) in options {
        let variable = |value: &String| {
            let (name, value) = value.split_once('=')?;
            Some(format!("env.{} = {}\n", quoted(name), quoted(value)))
        };
        let variables = values.iter().map(variable).collect::<Option<String>>();
        match (*key, variables, values.as_slice()) {
            ("env", Some(variables), _) => out += &variables,
            (_, _, [value]) => out += &format!("{key} = {}\n", quoted(value)),
            _ => out += &format!("{key} = {}\n", list(values)),
        }
    }
    out
}

fn list(words: &[String]) -> String {
    let words: Vec<String> = words.iter().map(|word| quoted(word)).collect();
    format!("[{}]", words.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kos_core::job::spec::parse;

    fn words(words: &[&str]) -> Vec<String> {
        words.iter().map(|&word| word.to_owned()).collect()
    }

    #[test]
    fn arguments_round_trip_unchanged() {
        let every_char: String = (1..=0x2ff).filter_map(char::from_u32).collect();
        let command = words(&[
            "/bin/echo",
            "",
            " ",
            "a \"b\"\\",
            "it's",
            "# no comment",
            "a\r\n\tb",
            "ü🦀",
            &every_char,
        ]);
        let spec = parse(to_toml(&[], &command).as_bytes()).expect("a specification");
        assert_eq!(spec.command, Some(command));
    }

    #[test]
    fn options_match_script_directives() {
        let options = [
            ("name", words(&["a b"])),
            ("env", words(&["A=1", "B b=\"=\""])),
            ("time", words(&["10m"])),
            ("cpus", words(&["4"])),
            ("array", words(&["0-99%100"])),
            ("gang", words(&["yes"])),
            ("after", words(&["3", "x"])),
            ("afterok", words(&["4,5"])),
        ];
        let spec = parse(to_toml(&options, &words(&["true"])).as_bytes()).expect("a specification");
        let script = b"#!/bin/sh\n#KOS --name=\"a b\" --env=A=1 --time=10m --cpus=4 --array=0-99%100\n\
                       #KOS --gang=yes --after=3 --after=x --afterok=4,5\n";
        let mut expected = parse(script).expect("a script");
        expected.command = Some(words(&["true"]));
        expected.env.push(("B b".to_owned(), "\"=\"".to_owned()));
        assert_eq!(spec, expected);
    }

    #[test]
    fn variable_without_a_value_is_inherited() {
        let text = to_toml(&[("env", words(&["A=1,2", "TOKEN"]))], &words(&["true"]));
        let spec = parse(text.as_bytes()).expect(&text);
        assert_eq!((spec.env, spec.inherited_names), (vec![("A".into(), "1,2".into())], words(&["TOKEN"])));
    }

    #[test]
    fn invalid_values_reach_the_spec_parser() {
        for (key, value) in [("cpus", "many"), ("env", "HOME"), ("env", "PATH=/")] {
            let text = to_toml(&[(key, words(&[value]))], &words(&["true"]));
            let refused = parse(text.as_bytes()).expect_err(&text).to_string();
            assert!(refused.starts_with("line 2: "), "{refused}");
        }
    }
}
