//! Fuzzes the parser of job files, which any user can submit. Each input must either be rejected with a
//! reason or produce a runnable specification.

use kos_core::job::spec::{normalize, parse};
use kos_types::{Kind, limits};

pub(crate) fn run(data: &[u8]) {
    let is_binary = data.starts_with(b"\x7fELF") || data.starts_with(b"\0asm");
    let Ok(spec) = parse(data) else {
        let refused = parse(data).expect_err("refused again");
        let has_lines = !is_binary && data.len() <= limits::JOB_SPEC_BYTES_MAX;
        assert!(
            refused.kind() == Kind::Invalid && refused.step().starts_with("line ") == has_lines,
            "{refused}"
        );
        return;
    };
    let is_script = normalize(data).expect("the file was accepted").starts_with(b"#!");
    assert_eq!(spec.command.is_none() && spec.kernel.is_none(), is_script || is_binary);
    let words = spec.command.iter().flatten().chain(&spec.args);
    let values = spec.env.iter().flat_map(|(name, value)| [name, value]);
    assert!(words.chain(values).all(|text| !text.contains('\0')));
    // The command may be empty only if the job has a container image, whose default program then runs.
    let has_image = spec.image.is_some() || spec.kubernetes.as_ref().is_some_and(|job| job.image.is_some());
    assert!(spec.command.iter().all(|words| words.first().map_or(has_image, |program| !program.is_empty())));
    assert!(spec.env.iter().all(|(name, _)| !name.is_empty() && !name.contains('=') && name != "PATH"));
    assert!(spec.name.is_none_or(|name| !name.is_empty() && name.len() <= 255));
    assert!(spec.time_secs != Some(0) && spec.mem_bytes != Some(0));
}
