//! `kos quota`: shows and sets the quotas of users and directories. It reads usage from `sys/usage`, and sets
//! limits through `trusted.kos.quota` attributes.

use crate::cli::progress::size;
use crate::cli::{Exit, Failure, Outcome, parse_size, print_line, sudo_command};
use crate::files::{attribute, locate};
use crate::jobs::ps::uid_of;
use crate::jobs::{MountSelector, table};
use kos_types::accounts::show_user;
use rustix::fs::{XattrFlags, removexattr, setxattr};
use rustix::io::Errno;
use serde_json::{Value, json};
use std::collections::HashMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::{fs, iter};

const QUOTA: &str = "trusted.kos.quota";

#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("owner").args(["dir", "user", "default"])))]
pub(crate) struct Quota {
    /// Show or change the quota of this directory
    #[arg(value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Show or change the quota of this user (name or user ID)
    #[arg(short, long, value_name = "USER")]
    user: Option<String>,
    /// Show or change the default quota, which limits each user who has no limit of their own
    #[arg(long)]
    default: bool,
    /// Set the limit on the total size of the files, such as 500G (root and operators only)
    #[arg(long, value_name = "SIZE", value_parser = parse_size, requires = "owner")]
    bytes: Option<u64>,
    /// Set the limit on the number of files and directories (root and operators only)
    #[arg(long, value_name = "N", requires = "owner")]
    inodes: Option<u64>,
    /// Remove both limits (root and operators only)
    #[arg(long, requires = "owner", conflicts_with_all = ["bytes", "inodes"])]
    remove: bool,
    /// Print a JSON array
    #[arg(long, conflicts_with_all = ["bytes", "inodes", "remove"])]
    json: bool,
    #[command(flatten)]
    place: MountSelector,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    User(u64),
    Directory(PathBuf),
    /// The users who have no limit of their own.
    Default,
}

/// The usage and limits of a user or of a directory that has a quota.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Account {
    pub(crate) owner: Owner,
    pub(crate) bytes: u64,
    pub(crate) inodes: u64,
    bytes_max: Option<u64>,
    inodes_max: Option<u64>,
}

pub(crate) fn run(args: &Quota) -> Outcome {
    let (mount, owner) = match (&args.dir, &args.user) {
        (Some(dir), _) => locate(dir).map(|found| (found.mount, Some(Owner::Directory(found.path))))?,
        (None, Some(user)) => (args.place.dir()?, Some(Owner::User(uid_of(user)?))),
        (None, None) => (args.place.dir()?, args.default.then_some(Owner::Default)),
    };
    if let Some(owner) = owner.as_ref().filter(|_| args.remove || args.bytes.or(args.inodes).is_some()) {
        change(&mount, owner, args)?;
        let mut progress =
            crate::cli::progress::Progress::new("counting", crate::cli::progress::Unit::Items("files"));
        while args.dir.is_some()
            && !args.remove
            && mount.join("sys/usage").exists()
            && let text = read_usage(&mount)?
            && is_counting(&text)
        {
            let own = text
                .lines()
                .filter_map(|line| Account::parse(line, &mount))
                .find(|account| account.owner == *owner);
            progress.update(own.map_or(0, |account| account.inodes), 0);
            std::thread::sleep(std::time::Duration::from_millis(200));
        }
        return Ok(Exit::Done);
    }
    let mut accounts = accounts(&mount)?;
    // Scripts expect a user or a path in each object of the complete list.
    if args.default || !args.json {
        accounts.splice(..0, Account::default_limits(&read_usage(&mount)?));
    }
    accounts.retain(|account| owner.as_ref().is_none_or(|owner| *owner == account.owner));
    if args.json {
        print_line(format_args!("{:#}", accounts.iter().map(Account::json).collect::<Value>()));
        return Ok(Exit::Done);
    }
    let row = |account: &Account| {
        let name = match &account.owner {
            Owner::User(uid) => {
                format!("user {}", show_user(&uid.to_string()))
            }
            Owner::Directory(path) => path.display().to_string(),
            Owner::Default => "(default for users)".to_owned(),
        };
        let used = |amount: String| if account.owner == Owner::Default { "-".to_owned() } else { amount };
        let limit = |max: Option<String>| max.unwrap_or_else(|| "-".to_owned());
        let inodes_max = limit(account.inodes_max.map(|max| max.to_string()));
        [
            name,
            used(size(account.bytes)),
            limit(account.bytes_max.map(size)),
            used(account.inodes.to_string()),
            inodes_max,
        ]
    };
    let head = ["ACCOUNT", "USED", "LIMIT", "INODES", "INODE LIMIT"].map(str::to_owned);
    print_line(table::render(&iter::once(head).chain(accounts.iter().map(row)).collect::<Vec<_>>(), None));
    Ok(Exit::Done)
}

/// Changes the byte and inode limits of a quota. A limit that `args` omits keeps its value. `--remove`
/// removes both limits.
fn change(mount: &Path, owner: &Owner, args: &Quota) -> Outcome<()> {
    let (path, name, shown) = match owner {
        Owner::User(uid) => {
            (locate(&mount.join("mem"))?.path, format!("{QUOTA}.uid.{uid}"), format!("user {uid}"))
        }
        Owner::Directory(path) => (path.clone(), QUOTA.to_owned(), path.display().to_string()),
        Owner::Default => {
            (locate(&mount.join("mem"))?.path, format!("{QUOTA}.default"), "all users".to_owned())
        }
    };
    let refused = |why: &str| Failure::new(format!("cannot change the quota of {shown}: {why}"));
    let changed = if let Some(commands) = crate::jobs::tree::operator_commands(mount) {
        match rustix::io::write(commands, &operator_command(mount, owner, args)) {
            Ok(_) | Err(Errno::NODATA) => Ok(()),
            Err(Errno::PERM) => return Err(refused("only root can do that below a private directory")),
            Err(error) => Err(error),
        }
    } else if args.remove {
        removexattr(&path, name.as_str()).or_else(|e| if e == Errno::NODATA { Ok(()) } else { Err(e) })
    } else {
        let current = attribute(&path, &name)?.unwrap_or_default();
        let limit = |key: &str, given: Option<u64>| match given {
            Some(max) => Some(format!("{key}={max}")),
            None => current.split_whitespace().find(|word| word.starts_with(key)).map(str::to_owned),
        };
        let limits: Vec<String> =
            limit("bytes", args.bytes).into_iter().chain(limit("inodes", args.inodes)).collect();
        setxattr(&path, name.as_str(), limits.join(" ").as_bytes(), XattrFlags::empty())
    };
    changed.map_err(|error| match error {
        Errno::PERM => refused(&format!("only root can change quotas; try: {}", sudo_command())),
        Errno::INVAL if *owner == Owner::User(0) => refused("root cannot have a quota"),
        Errno::NOTSUP => refused("finish the upgrade of the cluster first; see `kos status`"),
        Errno::INVAL => refused("the daemon rejected it; sys/events under the mount has the reason"),
        _ => refused(&std::io::Error::from(error).to_string()),
    })
}

/// Returns the command for `sys/admin` that changes a quota.
fn operator_command(mount: &Path, owner: &Owner, args: &Quota) -> Vec<u8> {
    let limits = [("bytes", args.bytes), ("inodes", args.inodes)];
    let limits: Vec<_> =
        limits.into_iter().filter_map(|(key, max)| Some(format!("{key}={}", max?))).collect();
    let limits = if args.remove { kos_types::admin::NONE.to_owned() } else { limits.join(",") };
    let owner = match owner {
        Owner::User(uid) => PathBuf::from(uid.to_string()),
        Owner::Default => PathBuf::from("default"),
        Owner::Directory(path) => Path::new("/").join(path.strip_prefix(mount).unwrap_or(path)),
    };
    [format!("quota {limits} ").as_bytes(), owner.as_os_str().as_encoded_bytes(), b"\n"].concat()
}

/// Reads the usage and limits of all users and of all directories that have a quota. The daemon maintains
/// these totals, so no directory tree has to be walked.
pub(crate) fn accounts(mount: &Path) -> Outcome<Vec<Account>> {
    let text = read_usage(mount)?;
    if is_counting(&text) {
        crate::cli::print_error("a new quota is still being counted, so its usage is too low");
    }
    if let Some(max) = text.lines().find_map(|line| line.strip_prefix("truncated ")) {
        crate::cli::print_error(format_args!("only the first {max} users and {max} directories are listed"));
    }
    Ok(text.lines().filter_map(|line| Account::parse(line, mount)).collect())
}

/// Whether the quotas allow new files in the directory `dir`. `added` maps each owner to its new bytes and inodes.
pub(crate) fn has_room(dir: &Path, added: &HashMap<u32, (u64, u64)>) -> Outcome<bool> {
    let found = locate(dir)?;
    let text = read_usage(&found.mount)?;
    let default = Account::default_limits(&text);
    let total = added.values().fold((0, 0), |sum, own| (sum.0 + own.0, sum.1 + own.1));
    Ok(text.lines().filter_map(|line| Account::parse(line, &found.mount)).all(|account| {
        let ((bytes, inodes), default) = match &account.owner {
            Owner::Directory(path) if found.path.starts_with(path) => (total, None),
            &Owner::User(uid @ 1..) => match u32::try_from(uid).ok().and_then(|uid| added.get(&uid)) {
                Some(&own) => (own, default.as_ref()),
                None => return true,
            },
            _ => return true,
        };
        let fits =
            |needed, own: Option<u64>, default: Option<u64>| own.or(default).is_none_or(|max| needed <= max);
        fits(account.bytes + bytes, account.bytes_max, default.and_then(|limits| limits.bytes_max))
            && fits(account.inodes + inodes, account.inodes_max, default.and_then(|limits| limits.inodes_max))
    }))
}

fn is_counting(usage: &str) -> bool {
    usage.lines().any(|line| line == "counting 1")
}

fn read_usage(mount: &Path) -> Outcome<String> {
    let path = mount.join("sys/usage");
    fs::read_to_string(&path).map_err(|error| match error.kind() {
        ErrorKind::NotFound | ErrorKind::NotConnected => Failure::not_mounted(mount),
        _ => Failure::io("read", &path, &error),
    })
}

impl Account {
    /// Parses a line of `sys/usage`: `user UID` or `tree PATH`, then `bytes N inodes N` and the limits.
    /// Returns `None` for the other lines, which hold totals.
    fn parse(line: &str, mount: &Path) -> Option<Self> {
        let (name, numbers) = line.split_at(line.rfind(" bytes ")?);
        let owner = match name.split_once(' ')? {
            ("user", uid) => Owner::User(uid.parse().ok()?),
            ("tree", path) => {
                let path = serde_json::from_str(path).unwrap_or_else(|_| path.to_owned());
                Owner::Directory(match path.strip_prefix("/../") {
                    Some(outside) => mount.join(outside),
                    None => mount.join("mem").join(path.trim_start_matches('/')),
                })
            }
            _ => return None,
        };
        let words: Vec<&str> = numbers.split_whitespace().collect();
        let number = |key: &str| words.chunks(2).find(|pair| pair[0] == key)?.get(1)?.parse().ok();
        let (bytes_max, inodes_max) = (number("bytes_max"), number("inodes_max"));
        Some(Self { owner, bytes: number("bytes")?, inodes: number("inodes")?, bytes_max, inodes_max })
    }

    /// Finds the default limits in the text of `sys/usage`.
    fn default_limits(usage: &str) -> Option<Self> {
        let limit = |key| usage.lines().find_map(|line| line.strip_prefix(key)?.parse().ok());
        let (bytes_max, inodes_max) = (limit("default_bytes_max "), limit("default_inodes_max "));
        bytes_max.or(inodes_max).map(|_| Self {
            owner: Owner::Default,
            bytes: 0,
            inodes: 0,
            bytes_max,
            inodes_max,
        })
    }

    fn json(&self) -> Value {
        let (uid, path) = match &self.owner {
            Owner::User(uid) => (Some(uid), None),
            Owner::Directory(path) => (None, Some(path.to_string_lossy())),
            Owner::Default => (None, None),
        };
        json!({ "uid": uid, "path": path, "bytes": self.bytes, "inodes": self.inodes,
            "bytes_max": self.bytes_max, "inodes_max": self.inodes_max })
    }
}
