//! The public part of a job's specification: what the job asks of the scheduler. Listings of the queue show it to
//! users who may not read the job file.
//!
//! The text has one `key=value` line for each field. A field is private unless this module names it.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use super::array::{self, Array};
use super::begin::Begin;
use super::fields::{Ranks, Service, Spec};
use super::slurm_fields::Element;

fn shown(value: Option<impl ToString>) -> Option<String> {
    value.map(|value| value.to_string())
}

/// Formats the public fields of a specification.
#[must_use]
pub fn summary(spec: &Spec) -> String {
    let (slurm, service) = (spec.slurm.as_ref(), spec.service.as_ref());
    let begin = spec.begin.map(|begin| match begin {
        Begin::After(secs) => ("begin_after", secs),
        Begin::TimeOfDay(secs) => ("begin_time_of_day", secs),
        Begin::At(secs) => ("begin_at", secs),
    });
    let fields = [
        ("cpus", shown(spec.cores())),
        ("mem_bytes", shown(spec.mem_bytes)),
        ("gpus", shown(Some(spec.gpus))),
        ("gpu_share_milli", shown(spec.gpu_share_milli)),
        ("time_secs", shown(spec.time_secs)),
        ("restart", shown(Some(spec.restart))),
        ("array", spec.array.as_ref().map(task_numbers)),
        ("batch", shown(spec.array.as_ref().map(|array| array.batch))),
        ("ranks", shown(spec.ranks.as_ref().map(|ranks| ranks.count))),
        ("per_node", shown(spec.per_node)),
        ("port", shown(service.map(|service| service.port))),
        ("copies", shown(service.map(|service| service.instances))),
        ("ntasks", shown(slurm.map(super::Slurm::ntasks))),
        ("nodes", shown(slurm.map(super::Slurm::nodes))),
        ("element", slurm.and_then(|slurm| slurm.element.as_ref()).map(element)),
        ("cpus_per_task", shown(slurm.map(|slurm| slurm.cpus_per_task))),
        ("tmp_bytes", shown(slurm.map(|slurm| slurm.tmp_bytes))),
        ("partition", slurm.and_then(|slurm| slurm.partition.clone())),
        ("account", slurm.and_then(|slurm| slurm.account.clone())),
        ("qos", slurm.and_then(|slurm| slurm.qos.clone())),
    ];
    let all = fields.into_iter().chain(begin.map(|(key, secs)| (key, Some(secs.to_string()))));
    all.filter_map(|(key, value)| Some(format!("{key}={}\n", value?))).collect()
}

fn element(element: &Element) -> String {
    format!("{}_{}", element.array_id, element.array.number(element.index))
}

/// Formats an array in Slurm's syntax.
fn task_numbers(array: &Array) -> String {
    let Array { first, step, count, at_once, .. } = *array;
    let ranges: Vec<_> = match &array.listed {
        None => [format!("{first}-{}:{step}", first + (count - 1) * step)].into(),
        Some(listed) => {
            let runs = listed.chunk_by(|one, next| one + 1 == *next);
            runs.map(|run| format!("{}-{}", run[0], run[run.len() - 1])).collect()
        }
    };
    format!("{}%{at_once}", ranges.join(","))
}

/// The reverse of [`summary`]. All private fields have their defaults.
#[must_use]
pub fn from_summary(text: &str) -> Spec {
    let mut spec = Spec::default();
    for (key, value) in text.lines().filter_map(|line| line.split_once('=')) {
        // Skip what only a later release understands.
        _ = set(&mut spec, key, value);
    }
    spec
}

fn set(spec: &mut Spec, key: &str, value: &str) -> Option<()> {
    let (small, large) = (value.parse::<u32>().ok(), value.parse::<u64>().ok());
    match key {
        "cpus" => spec.cpus = small,
        "mem_bytes" => spec.mem_bytes = large,
        "gpus" => spec.gpus = small?,
        "gpu_share_milli" => spec.gpu_share_milli = small,
        "time_secs" => spec.time_secs = large,
        "restart" => spec.restart = value.parse().ok()?,
        "array" => spec.array = array::parse_list(value).ok(),
        "batch" => spec.array.as_mut()?.batch = small.filter(|&batch| batch > 0)?,
        "ranks" => spec.ranks = Some(Ranks { count: small?, ..Ranks::default() }),
        "per_node" => spec.per_node = small,
        "port" => spec.service.get_or_insert(Service::DEFAULT).port = value.parse().ok()?,
        "copies" => spec.service.get_or_insert(Service::DEFAULT).instances = small?,
        "ntasks" => spec.slurm.get_or_insert_default().ntasks = small,
        "nodes" => spec.slurm.get_or_insert_default().nodes = small,
        "element" => {
            let (array_id, number) = value.split_once('_')?;
            let (array_id, array) = (array_id.parse().ok()?, array::parse_list(number).ok()?);
            spec.slurm.get_or_insert_default().element = Some(Element { array_id, array, index: 0 });
        }
        "cpus_per_task" => spec.slurm.get_or_insert_default().cpus_per_task = small?,
        "tmp_bytes" => spec.slurm.get_or_insert_default().tmp_bytes = large?,
        "partition" => spec.slurm.get_or_insert_default().partition = Some(value.to_owned()),
        "account" => spec.slurm.get_or_insert_default().account = Some(value.to_owned()),
        "qos" => spec.slurm.get_or_insert_default().qos = Some(value.to_owned()),
        "begin_after" => spec.begin = large.map(Begin::After),
        "begin_time_of_day" => spec.begin = large.map(Begin::TimeOfDay),
        "begin_at" => spec.begin = large.map(Begin::At),
        _ => return None,
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::super::parse;
    use super::*;

    #[test]
    fn summary_keeps_the_requests_and_nothing_else() {
        for header in [
            "#SBATCH -a 1,2,3,7%2 -t 5 -c 2 --mem=1G -p short -A lab --gres=gpu:2 --begin=noon -D /secret",
            "#SBATCH -N 2 -n 4 --export=A=secret -o secret.out --no-requeue",
            "#KOS --array=10-50:10 --batch=2 --gpus=0.5 --env=A=secret --callback=http://secret",
            "#KOS --port=80 --copies=3 --health=/secret --image=/kos/mem/secret --reads=/kos/mem/secret",
        ] {
            let spec = parse(format!("#!/bin/sh\n{header}\nsecret\n").as_bytes()).expect(header);
            let text = summary(&spec);
            assert!(!text.contains("secret"), "{text}");
            let public = from_summary(&text);
            assert_eq!(summary(&public), text);
            let requests = |spec: &Spec| {
                let numbers: Vec<_> = (0..spec.tasks().batches()).map(|at| spec.tasks().number(at)).collect();
                (numbers, spec.cores(), spec.mem_bytes, spec.gpu_milli(), spec.time_secs, spec.begin)
            };
            assert_eq!(requests(&public), requests(&spec), "{header}");
        }
    }
}
