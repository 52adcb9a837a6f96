//! Expands `$(NAME)` in the arguments and environment variables of a Kubernetes Job.

use alloc::string::String;

/// Replaces each `$(NAME)` with the variable's value. Unknown names are left unchanged, and `$$` becomes a
/// dollar sign.
///
/// Variables that refer to each other can grow exponentially. The length of each inserted value is therefore
/// subtracted from `bytes_left`, and the result is `None` if that is not enough.
#[must_use]
pub fn expand<'a>(
    text: &str,
    bytes_left: &mut usize,
    value: impl Fn(&str) -> Option<&'a str>,
) -> Option<String> {
    let (mut out, mut rest) = (String::new(), text);
    // No reference starts after the last `)`. Searching that part again for each `$(` would take quadratic time.
    let tail_len = text.rsplit(')').next().map_or(0, str::len);
    while let Some((before, after)) = rest.split_once('$') {
        out.push_str(before);
        let opened = after.strip_prefix('(').filter(|after| after.len() > tail_len);
        rest = if let Some((name, after)) = opened.and_then(|after| after.split_once(')')) {
            match value(name) {
                Some(value) => {
                    *bytes_left = bytes_left.checked_sub(value.len())?;
                    out.push_str(value);
                }
                None => out.extend(["$(", name, ")"]),
            }
            after
        } else {
            out.push('$');
            after.strip_prefix('$').unwrap_or(after)
        };
    }
    out.push_str(rest);
    Some(out)
}
