//! Parses the arguments that mount(8) passes to `mount.kosfs`: the source, the mount point and the options.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use kos_fuse::{MountFlags, SessionKind};
use kos_rpc::hosts;

/// The first argument of the process that serves the mount.
pub(crate) const SERVE: &str = "--serve";
/// The first argument of the mount's watchdog process.
pub(crate) const WATCH: &str = "--watch";
const SOCKET: &[u8] = b"kos.sock";
const FORM: &str = "mount -t kosfs SOURCE DIR [-o OPTIONS]; run `mount.kosfs --help` for details";
/// The output of `mount.kosfs --help`.
pub(crate) const HELP: &str = include_str!("help.txt");
/// The data directory that holds the machine's certificate, unless `state=` overrides it.
const STATE: &str = "/var/lib/kosfs";
/// How long requests wait for an unreachable daemon, unless `timeout=` overrides it.
const PATIENCE: Duration = Duration::from_mins(10);
/// How long the mount command waits for its first connection by default. It is short because the command may
/// delay the boot.
const FIRST_PATIENCE: Duration = Duration::from_secs(30);
const PATIENCE_SECS_MAX: u64 = 3600;

/// How the mount reaches the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Server {
    /// Through this Unix socket on the local machine.
    Socket(PathBuf),
    /// Over the network, through any of the addresses in `HOST:PORT,…`.
    Machine(String),
}

/// The parsed arguments of `mount.kosfs`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Args {
    /// The source exactly as it was given, for display in the mount table.
    pub(crate) source: OsString,
    pub(crate) server: Server,
    /// The data directory that holds this machine's certificate.
    pub(crate) state: PathBuf,
    /// The directory to mount, relative to the filesystem's root. Empty for the whole filesystem.
    pub(crate) subtree: PathBuf,
    pub(crate) dir: PathBuf,
    pub(crate) flags: MountFlags,
    pub(crate) patience: Duration,
    /// How long the mount command waits for its first connection to a remote leader.
    pub(crate) first_patience: Duration,
    pub(crate) session: SessionKind,
    /// Whether ID-mapped mounts of this mount are allowed (the `idmap` option).
    pub(crate) shifts_users: bool,
    /// Whether to only validate the arguments, as `mount -f` requests.
    pub(crate) fake: bool,
}

impl Args {
    /// Returns the data directory of this machine's node.
    pub(crate) fn own_state(&self) -> &Path {
        match &self.server {
            Server::Socket(socket) => socket.parent().unwrap_or(&self.state),
            Server::Machine(_) => &self.state,
        }
    }
}

pub(crate) fn parse(words: &[OsString]) -> Result<Args, String> {
    let (mut places, mut options) = (Vec::new(), Vec::new());
    let (mut fake, mut sloppy) = (false, false);
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let Some(letters) = word.as_bytes().strip_prefix(b"-").filter(|letters| !letters.is_empty()) else {
            places.push(word);
            continue;
        };
        match letters {
            b"o" => options.push(
                words.next().ok_or("-o needs a list of options, such as -o ro,timeout=60")?.as_os_str(),
            ),
            // Ignore the filesystem type, which is always kosfs.
            b"t" => drop(words.next()),
            [b'o', options_too @ ..] if !options_too.starts_with(b"-") => {
                options.push(OsStr::from_bytes(options_too));
            }
            letters if letters.iter().all(|letter| b"sfnv".contains(letter)) => {
                fake |= letters.contains(&b'f');
                sloppy |= letters.contains(&b's');
            }
            _ => return Err(format!("unknown flag {word:?}; usage: {FORM}")),
        }
    }
    let [source, dir] = places[..] else { return Err(format!("usage: {FORM}")) };
    let (server, subtree) = source_of(source)?;
    let mut state = PathBuf::from(STATE);
    let mut flags = MountFlags::empty();
    let mut timeout = None;
    let mut session = SessionKind::of_environment()?;
    let mut shifts_users = false;
    for option in options.iter().flat_map(|list| list.as_bytes().split(|byte| *byte == b',')) {
        shifts_users |= option == b"idmap";
        let known = option == b"idmap"
            || set_flag(&mut flags, option)
            || is_for_others(option)
            || set_state(&mut state, option)
            || set_timeout(&mut timeout, option)?
            || set_session(&mut session, option)?;
        if !known && !sloppy {
            let option = String::from_utf8_lossy(option);
            return Err(format!(
                "unknown mount option {option:?}; the kosfs options are timeout=SECONDS, state=DIR, idmap and session=dev|uring|fuser"
            ));
        }
    }
    if shifts_users && session == SessionKind::Fuser {
        return Err("idmap does not work with session=fuser; use session=dev or session=uring".to_owned());
    }
    let (source, dir) = (source.clone(), PathBuf::from(dir));
    let (patience, first_patience) = (timeout.unwrap_or(PATIENCE), timeout.unwrap_or(FIRST_PATIENCE));
    Ok(Args {
        source,
        server,
        state,
        subtree,
        dir,
        flags,
        patience,
        first_patience,
        session,
        shifts_users,
        fake,
    })
}

/// Splits a mount source into the server and the subtree to mount.
fn source_of(source: &OsStr) -> Result<(Server, PathBuf), String> {
    let text = source.as_bytes();
    let shown = source.to_string_lossy();
    let (named, below) = shown.find(":/").map_or((&*shown, ""), |at| (&shown[..at], &shown[at + 1..]));
    // Do not mistake the scheme of a URL such as `kos://host` for a host name.
    let may_be_hosts = named.as_bytes() != SOCKET && !named.contains('/') && !below.starts_with("//");
    let hosts = may_be_hosts.then(|| hosts(named)).transpose();
    if let Ok(Some(hosts)) = hosts {
        return Ok((Server::Machine(hosts), subtree(below, &shown)?));
    }
    let is_socket =
        |path: &[u8]| Path::new(OsStr::from_bytes(path)).file_name() == Some(OsStr::from_bytes(SOCKET));
    if is_socket(text) {
        return Ok((Server::Socket(source.into()), PathBuf::new()));
    }
    let split = (0..text.len()).rev().find(|&at| text[at..].starts_with(b":/") && is_socket(&text[..at]));
    let Some(split) = split else {
        let why = hosts.err().map_or_else(String::new, |why| format!(" ({why})"));
        return Err(format!(
            "{shown} is not a valid kosfs source{why}; use HOST, HOST,HOST:/subtree or, on the same machine, STATE/kos.sock"
        ));
    };
    let socket = Server::Socket(OsStr::from_bytes(&text[..split]).into());
    Ok((socket, subtree(OsStr::from_bytes(&text[split + 1..]), &shown)?))
}

fn subtree(below: impl AsRef<Path>, shown: &str) -> Result<PathBuf, String> {
    let subtree: PathBuf = below.as_ref().components().filter(|part| *part != Component::RootDir).collect();
    if subtree.components().any(|part| !matches!(part, Component::Normal(_))) {
        return Err(format!("{shown}: the subtree must be an absolute path without `.` or `..`"));
    }
    Ok(subtree)
}

/// Sets or clears the mount(2) flag that `option` stands for. Returns false if it is not such an option.
fn set_flag(flags: &mut MountFlags, option: &[u8]) -> bool {
    let (flag, on) = match option {
        b"ro" => (MountFlags::RDONLY, true),
        b"rw" => (MountFlags::RDONLY, false),
        b"nodev" => (MountFlags::NODEV, true),
        b"dev" => (MountFlags::NODEV, false),
        b"nosuid" => (MountFlags::NOSUID, true),
        b"suid" => (MountFlags::NOSUID, false),
        b"noexec" => (MountFlags::NOEXEC, true),
        b"exec" => (MountFlags::NOEXEC, false),
        b"noatime" => (MountFlags::NOATIME, true),
        b"atime" => (MountFlags::NOATIME, false),
        b"nodiratime" => (MountFlags::NODIRATIME, true),
        b"diratime" => (MountFlags::NODIRATIME, false),
        b"relatime" => (MountFlags::RELATIME, true),
        b"norelatime" => (MountFlags::RELATIME, false),
        b"strictatime" => (MountFlags::STRICTATIME, true),
        b"nostrictatime" => (MountFlags::STRICTATIME, false),
        b"sync" => (MountFlags::SYNCHRONOUS, true),
        b"async" => (MountFlags::SYNCHRONOUS, false),
        b"dirsync" => (MountFlags::DIRSYNC, true),
        b"silent" => (MountFlags::SILENT, true),
        b"loud" => (MountFlags::SILENT, false),
        _ => return false,
    };
    flags.set(flag, on);
    true
}

/// Options that mount(8), fstab(5) and systemd read themselves.
fn is_for_others(option: &[u8]) -> bool {
    const WORDS: [&[u8]; 13] = [
        b"",
        b"defaults",
        b"auto",
        b"noauto",
        b"user",
        b"nouser",
        b"users",
        b"owner",
        b"group",
        b"nofail",
        b"_netdev",
        b"nomand",
        b"noiversion",
    ];
    const STARTS: [&[u8]; 5] = [b"x-", b"X-", b"comment=", b"user=", b"uhelper="];
    WORDS.contains(&option) || STARTS.iter().any(|start| option.starts_with(start))
}

fn set_state(state: &mut PathBuf, option: &[u8]) -> bool {
    let Some(dir) = option.strip_prefix(b"state=").filter(|dir| !dir.is_empty()) else { return false };
    *state = OsStr::from_bytes(dir).into();
    true
}

fn set_timeout(timeout: &mut Option<Duration>, option: &[u8]) -> Result<bool, String> {
    let Some(value) = option.strip_prefix(b"timeout=") else { return Ok(false) };
    let secs = std::str::from_utf8(value).ok().and_then(|value| value.parse().ok());
    let secs = secs.filter(|secs| (1..=PATIENCE_SECS_MAX).contains(secs));
    let secs =
        secs.ok_or_else(|| format!("timeout= must be a number of seconds from 1 to {PATIENCE_SECS_MAX}"))?;
    *timeout = Some(Duration::from_secs(secs));
    Ok(true)
}

fn set_session(session: &mut SessionKind, option: &[u8]) -> Result<bool, String> {
    let Some(word) = option.strip_prefix(b"session=") else { return Ok(false) };
    *session = String::from_utf8_lossy(word).parse()?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_words(words: &str) -> Result<Args, String> {
        parse(&words.split(' ').map(OsString::from).collect::<Vec<_>>())
    }

    #[test]
    fn what_mount_gives_is_understood() {
        let args = parse_words("/s/kos.sock /mnt -sfnv -o rw,nodev,nosuid,noatime,_netdev,x-systemd.automount,timeout=7 -t kosfs")
            .expect("good");
        assert_eq!(
            (args.server, args.subtree, args.dir),
            (Server::Socket("/s/kos.sock".into()), "".into(), "/mnt".into())
        );
        assert_eq!(args.flags, MountFlags::NODEV | MountFlags::NOSUID | MountFlags::NOATIME);
        assert_eq!((args.patience, args.fake), (Duration::from_secs(7), true));
        let fstab = "s/kos.sock /mnt -o rw,_netdev,nofail,x-systemd.requires=kosfs.service";
        assert_eq!(parse_words(fstab).expect("good").flags, MountFlags::empty());
        let args = parse_words("-o ro,exec -ouser=me,rw s/kos.sock:/mem/a:/b /mnt").expect("good");
        assert_eq!((args.server, args.subtree), (Server::Socket("s/kos.sock".into()), "mem/a:/b".into()));
        assert_eq!(args.state, Path::new(STATE));
        assert_eq!((args.flags, args.patience), (MountFlags::empty(), PATIENCE));
        assert_eq!(args.source, "s/kos.sock:/mem/a:/b");
        let args = parse_words("node1:/ /kos -o rw,_netdev,state=/srv/k").expect("good");
        assert_eq!((args.server, args.state), (Server::Machine("node1:7660".into()), "/srv/k".into()));
    }

    #[test]
    fn every_example_in_the_help_parses() {
        let examples: Vec<_> = HELP.lines().filter_map(|line| line.strip_prefix("  sudo mount ")).collect();
        assert!(!examples.is_empty());
        for example in examples {
            parse_words(example).expect(example);
        }
    }

    #[test]
    fn a_source_is_a_socket_or_a_host() {
        let of = |source: &str| source_of(OsStr::new(source));
        let socket = |path: &str, below: &str| Ok((Server::Socket(path.into()), below.into()));
        let host = |name: &str, below: &str| Ok((Server::Machine(name.into()), below.into()));
        assert_eq!(of("/a:/kos.sock"), socket("/a:/kos.sock", ""));
        assert_eq!(of("/a:/kos.sock:/"), socket("/a:/kos.sock", ""));
        assert_eq!(of("kos.sock:/mem//x/"), socket("kos.sock", "mem/x"));
        assert_eq!(of("kos.sock"), socket("kos.sock", ""));
        assert_eq!(of("a b:/kos.sock"), socket("a b:/kos.sock", ""));
        assert_eq!(of("host"), host("host:7660", ""));
        assert_eq!(of("10.0.0.1:"), host("10.0.0.1:7660", ""));
        assert_eq!(of("node-1.lan:/mem/a:b"), host("node-1.lan:7660", "mem/a:b"));
        assert_eq!(of("host:7000:/mem"), host("host:7000", "mem"));
        assert_eq!(of("[fe80::1]:7000"), host("[fe80::1]:7000", ""));
        assert_eq!(of("a,b,[::1]:/mem"), host("a:7660,b:7660,[::1]:7660", "mem"));
        assert_eq!(of("a, b:7661:/"), host("a:7660,b:7661", ""));
        for wrong in [
            "/var/lib/kosfs",
            "/dev/sda1",
            "",
            "/s/kos.sock:mem",
            "/s/kos.sock:/../etc",
            "/s/kos.sock2",
            "one,two:7000/mem",
            "fe80::1:/mem",
            ",:/mem",
            "host:mem",
            "host:/a/../..",
            "host:99999",
            "kos://host/mem",
        ] {
            assert!(of(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn what_is_unknown_is_refused_by_name() {
        for (words, name) in [
            ("s/kos.sock /mnt -o ro,subvol=x", "subvol=x"),
            ("s/kos.sock /mnt -o remount,ro", "remount"),
            ("s/kos.sock /mnt -o timeout=0", "timeout="),
            ("s/kos.sock /mnt -o timeout=1h", "timeout="),
            ("s/kos.sock /mnt -x", "-x"),
            ("s/kos.sock /mnt /more", "usage"),
            ("s/kos.sock", "usage"),
            ("s/kos.sock /mnt -o", "-o"),
        ] {
            assert!(parse_words(words).expect_err(words).contains(name), "{words}");
        }
        assert!(parse_words("s/kos.sock /mnt -s -o subvol=x").is_ok(), "sloppy");
    }
}
