//! `sinfo`: shows the only partition and its workers.

use super::cells::{parse_format, unsupported_field};
use super::{PARTITION, SlurmResult, options};
use crate::cli::{Failure, print_line};
use crate::jobs::tree::JobsDir;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;

const OPTIONS: &str = "all,a clusters=M dead,d exact,e Format=O format=o federation, help, hide, iterate=i list-reasons,R local, \
    long,l Node,N noconvert, noheader,h nodes=n partition=p reservation,T responding,r sort=S states=t summarize,s verbose,v \
    version,V";
const FORMAT: &str = "%9P %5a %.10l %.6D %6t %N";

/// The workers that are in the same Slurm state.
#[derive(Default)]
struct WorkerGroup {
    names: Vec<String>,
    cores: u64,
}

pub(super) fn run(tree: &JobsDir, words: &[String]) -> SlurmResult {
    let parsed = options::parse(OPTIONS, words, false)?;
    if parsed.value("Format").is_some() {
        return Err("error: --Format is not supported: choose columns with -o, such as -o %P".into());
    }
    let format = parsed.value("format").unwrap_or(FORMAT);
    let groups = groups(tree)?;
    if !parsed.has("noheader") {
        print_line(line(format, heading)?);
    }
    let mut lines = Vec::new();
    for (state, group) in groups {
        let line = line(format, |letter| value(letter, state, &group))?;
        // Print identical lines only once.
        if !lines.contains(&line) {
            print_line(&line);
            lines.push(line);
        }
    }
    Ok(())
}

fn groups(tree: &JobsDir) -> SlurmResult<BTreeMap<&'static str, WorkerGroup>> {
    let path = tree.dir.join("../sys/status");
    let text = fs::read_to_string(&path).map_err(|e| Failure::io("read", &path, &e))?;
    let status: Value = serde_json::from_str(&text).map_err(|e| format!("error: {}: {e}", path.display()))?;
    let mut groups = BTreeMap::<_, WorkerGroup>::new();
    for worker in status["workers"].as_array().into_iter().flatten() {
        let (slots, busy) = (worker["slots"].as_u64().unwrap_or(0), worker["busy"].as_u64().unwrap_or(0));
        let state = match worker["state"].as_str() {
            Some("up") if busy == 0 => "idle",
            Some("up") if busy < slots => "mix",
            Some("up") => "alloc",
            Some("draining") => "drain",
            _ => "down",
        };
        let group = groups.entry(state).or_default();
        group.names.push(worker["name"].as_str().unwrap_or_default().to_owned());
        group.cores = group.cores.max(slots);
    }
    Ok(groups)
}

fn heading(letter: char) -> Option<String> {
    let heading = match letter {
        'P' | 'R' => "PARTITION",
        'a' => "AVAIL",
        'l' => "TIMELIMIT",
        'D' => "NODES",
        't' | 'T' => "STATE",
        'N' => "NODELIST",
        'c' => "CPUS",
        _ => return None,
    };
    Some(heading.to_owned())
}

fn value(letter: char, state: &str, group: &WorkerGroup) -> Option<String> {
    Some(match letter {
        // The asterisk marks the default partition.
        'P' => format!("{PARTITION}*"),
        'R' => PARTITION.to_owned(),
        'a' => "up".to_owned(),
        'l' => "infinite".to_owned(),
        'D' => group.names.len().to_string(),
        't' => state.to_owned(),
        'T' => match state {
            "mix" => "mixed",
            "alloc" => "allocated",
            "drain" => "drained",
            other => other,
        }
        .to_owned(),
        'N' => group.names.join(","),
        'c' => group.cores.to_string(),
        _ => return None,
    })
}

fn line(format: &str, value: impl Fn(char) -> Option<String>) -> Result<String, String> {
    parse_format(format)?.into_iter().try_fold(String::new(), |mut line, (text, field)| {
        line += text;
        if let Some((letter, cell)) = field {
            line += &cell.render(&value(letter).ok_or_else(|| unsupported_field(letter))?);
        }
        Ok(line)
    })
}
