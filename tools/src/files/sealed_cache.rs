//! `kos near`: caches sealed files on this machine, and shows which nodes cache them.

use crate::cli::{self, Exit, Failure, Outcome, print_error, print_line};
use crate::files::attribute;
use crate::files::warm::{self, CACHED_BYTES_MIN};
use std::io;
use std::path::Path;

const COPIES: &str = "user.kos.copies";

/// The nodes that cache a sealed file, parsed from its `user.kos.copies` attribute.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CacheLocations {
    /// The name of this machine's node, or `None` if the machine only mounts.
    pub(crate) local_node: Option<String>,
    /// Each node's name, and the number of bytes of the file that it has cached.
    pub(crate) nodes: Vec<(String, u64)>,
    size: u64,
}

impl CacheLocations {
    pub(crate) fn read(path: &Path) -> Outcome<Self> {
        let unsealed =
            || Failure::new(format!("{} is no longer sealed; run `kos seal` again", path.display()));
        let text = attribute(path, COPIES)?.ok_or_else(unsealed)?;
        let locations = path.metadata().and_then(|metadata| Self::parse(&text, metadata.len()));
        locations.map_err(|error| Failure::io("find the cached copies of", path, &error))
    }

    fn parse(text: &str, size: u64) -> io::Result<Self> {
        let wrong = || {
            io::Error::new(io::ErrorKind::InvalidData, format!("{COPIES} has the unexpected value {text:?}"))
        };
        let mut locations = Self { local_node: None, nodes: Vec::new(), size };
        for word in text.split_whitespace() {
            let (name, value) = word.split_once('=').ok_or_else(wrong)?;
            if name == "at" {
                locations.local_node = Some(value.to_owned()).filter(|own| own != "-");
                continue;
            }
            let cached = value.split('/').next().and_then(|cached| cached.parse().ok()).ok_or_else(wrong)?;
            locations.nodes.push((name.to_owned(), cached));
        }
        Ok(locations)
    }

    /// Returns the number of bytes cached on this machine.
    pub(crate) fn local_bytes(&self) -> u64 {
        self.nodes
            .iter()
            .find(|(name, _)| Some(name) == self.local_node.as_ref())
            .map_or(0, |(_, cached)| *cached)
    }

    fn is_complete(&self, cached: u64) -> bool {
        cached >= self.size
    }

    pub(crate) fn text(&self) -> String {
        let one = |(name, cached): &(String, u64)| {
            let here = if Some(name) == self.local_node.as_ref() { " (here)" } else { "" };
            let part = if self.is_complete(*cached) {
                String::new()
            } else {
                format!(" {} %", cached * 100 / self.size.max(1))
            };
            format!("{name}{here}{part}")
        };
        if self.nodes.is_empty() {
            "no copy".to_owned()
        } else {
            self.nodes.iter().map(one).collect::<Vec<_>>().join(", ")
        }
    }
}

pub(crate) fn run(args: &cli::NearArgs) -> Outcome {
    let mut exit = Exit::Done;
    for path in &args.paths {
        if let Err(failure) = show(path, !args.list) {
            print_error(failure.message);
            exit = Exit::Failed;
        }
    }
    Ok(exit)
}

/// For each sealed file at or below `path`, prints the nodes that cache it. If `caches` is true, first caches
/// the files on this machine.
fn show(path: &Path, caches: bool) -> Outcome<()> {
    let mut files = Vec::new();
    warm::find_sealed(path, &mut files)?;
    if path.is_dir() {
        files.retain(|file| file.size >= CACHED_BYTES_MIN);
        files.sort_by(|one, other| one.path.cmp(&other.path));
    }
    if files.is_empty() || (caches && files.iter().any(|file| (1..CACHED_BYTES_MIN).contains(&file.size))) {
        return Err(Failure::new(format!(
            "{}: nodes do not cache files smaller than 64 KiB; `kos warm` reads such files into the page cache",
            path.display()
        )));
    }
    if caches {
        let nonempty: Vec<_> = files.iter().filter(|file| file.size > 0).cloned().collect();
        warm::cache(&nonempty, &[])?;
    }
    for file in &files {
        print_line(format_args!("{}: {}", file.path.display(), CacheLocations::read(&file.path)?.text()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_locations_and_progress_are_parsed() {
        let of = |text| CacheLocations::parse(text, 200).expect("parses");
        let locations = of("at=node-3 node-1=200/200 node-3=50/200");
        assert_eq!((locations.text().as_str(), locations.local_bytes()), ("node-1, node-3 (here) 25 %", 50));
        assert_eq!((of("at=-").text().as_str(), of("at=-").local_node), ("no copy", None));
        assert!(
            CacheLocations::parse("node-1", 1).is_err() && CacheLocations::parse("node-1=x/2", 1).is_err()
        );
    }
}
