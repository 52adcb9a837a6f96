//! Parses the arguments that mount(8) passes to `mount.kosfs`: the source, the mount point and the options.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use kos_fuse::{FuseBackendKind, MountFlags};
use kos_rpc::normalize_hosts;

/// When passed as `argv[1]`, runs `mount.kosfs` as the background process that serves the mount.
pub(crate) const SERVE: &str = "--serve";
/// The internal flag that starts the supervisor of the serving process.
pub(crate) const SUPERVISE: &str = "--supervise-mount";
/// When passed as `argv[1]`, runs `mount.kosfs` as the mount's watchdog process.
pub(crate) const WATCH: &str = "--watch";
const SOCKET: &[u8] = b"kos.sock";
const FORM: &str = "mount -t kosfs SOURCE DIR [-o OPTIONS]; run `mount.kosfs --help` for details";
/// The output of `mount.kosfs --help`.
pub(crate) const HELP: &str = include_str!("help.txt");
/// The data directory that holds the machine's certificate, unless `state=` overrides it.
const DEFAULT_DATA_DIR: &str = "/var/lib/kosfs";
/// How long requests wait for an unreachable daemon, unless `timeout=` overrides it.
const REQUEST_TIMEOUT: Duration = kos_types::limits::LEADER_WAIT;
/// How long the mount command waits for its first connection by default. It is short because the command may
/// delay the boot.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const TIMEOUT_SECS_MAX: u64 = 3600;

/// How the mount reaches the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum MountSource {
    /// The daemon is on this machine, and is reached through this Unix socket.
    Socket(PathBuf),
    /// The cluster is reached over the network, through any address in this `HOST:PORT,…` list.
    Remote(String),
}

/// The parsed arguments of `mount.kosfs`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MountArgs {
    /// The source exactly as it was given, for display in the mount table.
    pub(crate) source: OsString,
    pub(crate) server: MountSource,
    /// The data directory that holds this machine's certificate.
    pub(crate) data_dir: PathBuf,
    /// The directory to mount, relative to the filesystem's root. Empty for the whole filesystem.
    pub(crate) subtree: PathBuf,
    pub(crate) dir: PathBuf,
    pub(crate) flags: MountFlags,
    pub(crate) request_timeout: Duration,
    /// How long the mount command waits for its first connection to a remote leader.
    pub(crate) connect_timeout: Duration,
    pub(crate) backend: FuseBackendKind,
    /// Whether ID-mapped mounts of this mount are allowed (the `idmap` option).
    pub(crate) allows_idmap: bool,
    /// Whether to only validate the arguments, as `mount -f` requests.
    pub(crate) fake: bool,
}

impl MountArgs {
    /// Whether the mount gets a supervisor. Only the `dev` backend can pass a FUSE connection to another
    /// process.
    pub(crate) fn is_supervised(&self) -> bool {
        self.backend == FuseBackendKind::Dev
    }

    /// Returns the data directory of this machine's node.
    pub(crate) fn local_data_dir(&self) -> PathBuf {
        kos_rpc::first_dir::current(match &self.server {
            MountSource::Socket(socket) => socket.parent().unwrap_or(&self.data_dir),
            MountSource::Remote(_) => &self.data_dir,
        })
    }
}

pub(crate) fn parse(words: &[OsString]) -> Result<MountArgs, String> {
    let (mut positional, mut options) = (Vec::new(), Vec::new());
    let (mut fake, mut sloppy) = (false, false);
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let Some(letters) = word.as_bytes().strip_prefix(b"-").filter(|letters| !letters.is_empty()) else {
            positional.push(word);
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
    let [source, dir] = positional[..] else { return Err(format!("usage: {FORM}")) };
    let (server, subtree) = parse_source(source)?;
    let mut data_dir = PathBuf::from(DEFAULT_DATA_DIR);
    let mut flags = MountFlags::empty();
    let mut timeout = None;
    let mut backend = FuseBackendKind::from_env()?;
    let mut allows_idmap = false;
    for option in options.iter().flat_map(|list| list.as_bytes().split(|byte| *byte == b',')) {
        allows_idmap |= option == b"idmap";
        let known = option == b"idmap"
            || set_flag(&mut flags, option)
            || is_userspace_option(option)
            || set_data_dir(&mut data_dir, option)
            || set_timeout(&mut timeout, option)?
            || set_backend(&mut backend, option)?;
        if !known && !sloppy {
            let option = String::from_utf8_lossy(option);
            return Err(format!(
                "unknown mount option {option:?}; the kosfs options are timeout=SECONDS, state=DIR, idmap and session=dev|uring|fuser"
            ));
        }
    }
    if allows_idmap && backend == FuseBackendKind::Fuser {
        return Err("idmap does not work with session=fuser; use session=dev or session=uring".to_owned());
    }
    let (source, dir) = (source.clone(), PathBuf::from(dir));
    let (request_timeout, connect_timeout) =
        (timeout.unwrap_or(REQUEST_TIMEOUT), timeout.unwrap_or(CONNECT_TIMEOUT));
    Ok(MountArgs {
        source,
        server,
        data_dir,
        subtree,
        dir,
        flags,
        request_timeout,
        connect_timeout,
        backend,
        allows_idmap,
        fake,
    })
}

/// Splits a mount source into the server and the subtree to mount.
fn parse_source(source: &OsStr) -> Result<(MountSource, PathBuf), String> {
    let text = source.as_bytes();
    let shown = source.to_string_lossy();
    let (named, below) = shown.find(":/").map_or((&*shown, ""), |at| (&shown[..at], &shown[at + 1..]));
    // Do not mistake the scheme of a URL such as `kos://host` for a host name.
    let may_be_hosts = named.as_bytes() != SOCKET && !named.contains('/') && !below.starts_with("//");
    let hosts = may_be_hosts.then(|| normalize_hosts(named)).transpose();
    if let Ok(Some(hosts)) = hosts {
        return Ok((MountSource::Remote(hosts), subtree(below, &shown)?));
    }
    let is_socket =
        |path: &[u8]| Path::new(OsStr::from_bytes(path)).file_name() == Some(OsStr::from_bytes(SOCKET));
    if is_socket(text) {
        return Ok((MountSource::Socket(source.into()), PathBuf::new()));
    }
    let split = (0..text.len()).rev().find(|&at| text[at..].starts_with(b":/") && is_socket(&text[..at]));
    let Some(split) = split else {
        let why = hosts.err().map_or_else(String::new, |why| format!(" ({why})"));
        return Err(format!(
            "{shown} is not a valid kosfs source{why}; use HOST, HOST,HOST:/subtree or, on the same machine, STATE/kos.sock"
        ));
    };
    let socket = MountSource::Socket(OsStr::from_bytes(&text[..split]).into());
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

/// Whether a mount option is meant for mount(8), fstab(5) or systemd instead of for kosfs.
fn is_userspace_option(option: &[u8]) -> bool {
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

fn set_data_dir(data_dir: &mut PathBuf, option: &[u8]) -> bool {
    let Some(dir) = option.strip_prefix(b"state=").filter(|dir| !dir.is_empty()) else { return false };
    *data_dir = OsStr::from_bytes(dir).into();
    true
}

fn set_timeout(timeout: &mut Option<Duration>, option: &[u8]) -> Result<bool, String> {
    let Some(value) = option.strip_prefix(b"timeout=") else { return Ok(false) };
    let secs = std::str::from_utf8(value)
        .ok()
        .and_then(|value| value.parse().ok().or_else(|| kos_types::units::seconds(value).ok()));
    let secs = secs.filter(|secs| (1..=TIMEOUT_SECS_MAX).contains(secs));
    let secs =
        secs.ok_or_else(|| format!("timeout= must be a number of seconds from 1 to {TIMEOUT_SECS_MAX}"))?;
    *timeout = Some(Duration::from_secs(secs));
    Ok(true)
}

fn set_backend(backend: &mut FuseBackendKind, option: &[u8]) -> Result<bool, String> {
    let Some(word) = option.strip_prefix(b"session=") else { return Ok(false) };
    *backend = String::from_utf8_lossy(word).parse()?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_words(words: &str) -> Result<MountArgs, String> {
        parse(&words.split(' ').map(OsString::from).collect::<Vec<_>>())
    }

    #[test]
    fn arguments_from_mount_are_parsed() {
        let args = parse_words("/s/kos.sock /mnt -sfnv -o rw,nodev,nosuid,noatime,_netdev,x-systemd.automount,timeout=7 -t kosfs")
            .expect("good");
        assert_eq!(
            (args.server, args.subtree, args.dir),
            (MountSource::Socket("/s/kos.sock".into()), "".into(), "/mnt".into())
        );
        assert_eq!(args.flags, MountFlags::NODEV | MountFlags::NOSUID | MountFlags::NOATIME);
        assert_eq!((args.request_timeout, args.fake), (Duration::from_secs(7), true));
        let fstab = "s/kos.sock /mnt -o rw,_netdev,nofail,x-systemd.requires=kosfs.service";
        assert_eq!(parse_words(fstab).expect("good").flags, MountFlags::empty());
        let args = parse_words("-o ro,exec -ouser=me,rw s/kos.sock:/mem/a:/b /mnt").expect("good");
        assert_eq!(
            (args.server, args.subtree),
            (MountSource::Socket("s/kos.sock".into()), "mem/a:/b".into())
        );
        assert_eq!(args.data_dir, Path::new(DEFAULT_DATA_DIR));
        assert_eq!((args.flags, args.request_timeout), (MountFlags::empty(), REQUEST_TIMEOUT));
        assert_eq!(args.source, "s/kos.sock:/mem/a:/b");
        let args = parse_words("node1:/ /kos -o rw,_netdev,state=/srv/k").expect("good");
        assert_eq!((args.server, args.data_dir), (MountSource::Remote("node1:7660".into()), "/srv/k".into()));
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
        let of = |source: &str| parse_source(OsStr::new(source));
        let socket = |path: &str, below: &str| Ok((MountSource::Socket(path.into()), below.into()));
        let host = |name: &str, below: &str| Ok((MountSource::Remote(name.into()), below.into()));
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
    fn invalid_argument_is_named_in_error() {
        for (words, name) in [
            ("s/kos.sock /mnt -o ro,subvol=x", "subvol=x"),
            ("s/kos.sock /mnt -o remount,ro", "remount"),
            ("s/kos.sock /mnt -o timeout=0", "timeout="),
            ("s/kos.sock /mnt -o timeout=1x", "timeout="),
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
