//! Slurm's notation for lists of hosts and of array tasks.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

/// Expands a Slurm host list such as `a,node[1-3,07]` to individual names.
///
/// # Errors
/// Fails if the list is malformed, or if its ranges give more than 100,000 names.
pub fn expand_hostlist(list: &str) -> Result<Vec<String>, String> {
    expand_at_most(list, 100_000)
}

pub(super) fn expand_at_most(list: &str, hosts_max: usize) -> Result<Vec<String>, String> {
    const NAME_BYTES_MAX: usize = 255;
    let wrong = || format!("error: Invalid hostlist: {list}");
    let (mut hosts, mut rest) = (Vec::new(), list);
    while !rest.is_empty() {
        let end = rest.find([',', '[']).unwrap_or(rest.len());
        let (name, mut left) = rest.split_at(end);
        if let Some(ranges) = left.strip_prefix('[') {
            let (ranges, behind) = ranges.split_once(']').ok_or_else(wrong)?;
            for range in ranges.split(',') {
                let (first, last) = range.split_once('-').unwrap_or((range, range));
                let ends = first.parse::<usize>().ok().zip(last.parse::<usize>().ok());
                let (from, to) = ends
                    .filter(|(from, to)| from <= to && to - from < hosts_max.saturating_sub(hosts.len()))
                    .filter(|_| name.len() + first.len() <= NAME_BYTES_MAX)
                    .ok_or_else(wrong)?;
                hosts
                    .extend((from..=to).map(|number| format!("{name}{number:0width$}", width = first.len())));
            }
            left = behind;
        } else if !name.is_empty() {
            hosts.push(name.to_owned());
        }
        rest = match left.strip_prefix(',') {
            Some(rest) => rest,
            None if left.is_empty() => left,
            None => return Err(wrong()),
        };
    }
    Ok(hosts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostlists_are_expanded() {
        let all = |list: &str| expand_hostlist(list).map(|hosts| hosts.join(" "));
        assert_eq!(all("node[1-3]").as_deref(), Ok("node1 node2 node3"));
        assert_eq!(all("a,n[08-10,2],b-1").as_deref(), Ok("a n08 n09 n10 n2 b-1"));
        for wrong in ["n[1-", "n[3-1]", "n[x]", "n[1]x", "n[0-9999999]"] {
            assert!(expand_hostlist(wrong).is_err(), "{wrong}");
        }
    }
}
