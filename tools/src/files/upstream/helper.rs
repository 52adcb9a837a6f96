//! Runs `kos-upstream` as a child of `kos`, where it can see the user's own configuration.

use std::io;
use std::path::Path;
use std::process::{Command, Stdio};

use kos_link::keys::Keys;

const PROGRAM: &str = "kos-upstream";

fn command(verb: &str) -> io::Result<Command> {
    let program = std::env::current_exe()?.with_file_name(PROGRAM);
    if !program.is_file() {
        return Err(io::Error::other(format!(
            "{} is missing; install it with `make install`",
            program.display()
        )));
    }
    let mut command = Command::new(program);
    command.arg(verb).env(kos_link::NO_METADATA_SERVICE, "true");
    Ok(command)
}

/// Returns a command for the address `value`, which stays out of the command line that all users can read.
pub(crate) fn command_for(verb: &str, value: &str) -> io::Result<Command> {
    let mut command = command(verb)?;
    command.arg("-").env(kos_kernels::FETCHER_TARGET, value);
    // The AWS library reads only the first of the two variables.
    command.envs(selected_profile().map(|name| ("AWS_PROFILE", name)));
    Ok(command)
}

/// Returns the AWS profile that the environment selects.
pub(super) fn selected_profile() -> Option<std::ffi::OsString> {
    ["AWS_PROFILE", "AWS_DEFAULT_PROFILE"]
        .into_iter()
        .filter_map(std::env::var_os)
        .find(|name| !name.is_empty())
}

/// Returns the standard output of a child. The child prints its own warnings and errors.
fn output(command: &mut Command) -> io::Result<String> {
    let output = command.stderr(Stdio::inherit()).output()?;
    if !output.status.success() {
        return Err(io::Error::other(format!("{PROGRAM} has failed ({})", output.status)));
    }
    String::from_utf8(output.stdout).map_err(io::Error::other)
}

/// Returns the options that the user's AWS configuration sets, as `NAME=VALUE` lines.
pub(super) fn bucket_options() -> io::Result<String> {
    output(&mut command("options")?)
}

/// Returns the user's credentials for the address `value`. `profile` overrides `AWS_PROFILE`.
pub(super) fn login(value: &str, profile: Option<&str>) -> io::Result<Keys> {
    let keys = Keys::parse(
        output(command_for("login", value)?.envs(profile.map(|name| ("AWS_PROFILE", name))))?.as_bytes(),
    )?;
    if keys.get("AWS_SESSION_TOKEN").is_some() && keys.renewer.is_none() {
        crate::cli::print_error(
            "AWS_SESSION_TOKEN will expire and cannot be renewed; use an AWS profile for lasting access",
        );
    }
    Ok(keys)
}

/// Starts the background process that renews `keys` in the keys file `name`, if they expire.
pub(super) fn start_renewer(mount: &Path, value: &str, name: &str, keys: &Keys) -> io::Result<()> {
    let Some(id) = &keys.renewer else { return Ok(()) };
    let mut command = command_for("renew", value)?;
    command
        .args([name, id, "--mount"])
        .arg(mount)
        .envs(keys.profile.as_ref().map(|name| ("AWS_PROFILE", name)));
    // The process must not keep kosfs busy. Any other directory stays, for a relative `credential_process`.
    if std::env::current_dir()?.starts_with(mount) {
        command.current_dir("/");
    }
    for variable in ["AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE", "AWS_WEB_IDENTITY_TOKEN_FILE"]
        .iter()
        .chain(kos_link::keys::CA_VARIABLES)
    {
        if let Some(path) = std::env::var_os(variable).filter(|path| Path::new(path).exists()) {
            command.env(variable, std::path::absolute(path)?);
        }
    }
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().map(drop)
}
