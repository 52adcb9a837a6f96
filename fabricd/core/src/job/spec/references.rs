//! Expands `$(NAME)` in the arguments and environment variables of a Kubernetes Job.

use alloc::string::String;

/// Replaces each `$(NAME)` with the variable's value. Unknown names are left unchanged, and `$$` becomes a
/// dollar sign.
#[must_use]
pub fn expand<'a>(text: &str, value: impl Fn(&str) -> Option<&'a str>) -> String {
    let (mut out, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once('$') {
        out.push_str(before);
        let reference = after.strip_prefix('(').and_then(|after| after.split_once(')'));
        rest = if let Some((name, after)) = reference {
            match value(name) {
                Some(value) => out.push_str(value),
                None => out.extend(["$(", name, ")"]),
            }
            after
        } else {
            out.push('$');
            after.strip_prefix('$').unwrap_or(after)
        };
    }
    out.push_str(rest);
    out
}
