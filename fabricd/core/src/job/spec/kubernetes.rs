//! Parses a Kubernetes Job (`batch/v1`).

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::error::{SpecError, spec_error};
use super::fields::{Kubernetes, Spec};
use super::pod::{Table, field, field_value, for_each_field, is_empty, volume_mounts, volumes};
use super::tree::{SpecItem, SpecValue};
use super::{keys, quantity, ranks};

/// The default `backoffLimit` in Kubernetes.
const BACKOFF_LIMIT: u32 = 6;
const CPUS_MAX: u64 = 4096;
/// Pod fields that are accepted but ignored, because they only affect how Kubernetes starts and stops pods.
const IGNORED_POD_FIELDS: [&str; 10] = [
    "dnsPolicy",
    "schedulerName",
    "enableServiceLinks",
    "automountServiceAccountToken",
    "serviceAccount",
    "serviceAccountName",
    "imagePullSecrets",
    "preemptionPolicy",
    "priorityClassName",
    "tolerations",
];

/// Returns the one document of a YAML file that describes the job. A headless Service may stand beside a Kubernetes Job.
/// It needs no translation, because it only gives the pods the names that `subdomain` gives them here.
pub(super) fn job_document(documents: Vec<SpecItem>) -> Result<SpecItem, SpecError> {
    fn text<'a>(item: &'a SpecItem, path: &[&str]) -> Option<&'a str> {
        path.iter().try_fold(item, |item, key| field(item.as_table().ok()?, key))?.as_text().ok()
    }
    let has_job = documents.iter().any(|item| text(item, &["kind"]) == Some("Job"));
    let (services, others): (Vec<_>, Vec<_>) =
        documents.into_iter().partition(|item| has_job && text(item, &["kind"]) == Some("Service"));
    if let Some(service) = services.iter().find(|item| text(item, &["spec", "clusterIP"]) != Some("None")) {
        return Err(
            service.error("only a headless Service is supported: set clusterIP: None, or remove the Service")
        );
    }
    let mut others = others.into_iter();
    match (others.next(), others.next()) {
        (_, Some(second)) => {
            Err(second.error("the file contains a second YAML document: use one file for each job"))
        }
        (first, None) => first.ok_or_else(|| spec_error(1, "the file contains no YAML document")),
    }
}

pub(super) fn set(spec: &mut Spec, job: &Table) -> Result<(), SpecError> {
    spec.retries = BACKOFF_LIMIT;
    let namespace =
        field(job, "metadata").and_then(|item| field(item.as_table().ok()?, "namespace")?.as_word().ok());
    spec.kubernetes = Some(Kubernetes { namespace: namespace.map(str::to_owned), ..Kubernetes::default() });
    for_each_field(job, "", |key, item| {
        match key {
            "apiVersion" if item.as_text()? == "batch/v1" => (),
            "kind" if item.as_text()? == "Job" => (),
            "apiVersion" | "kind" => {
                return Err(
                    item.error("the only supported Kubernetes object is a Job with apiVersion batch/v1")
                );
            }
            // Read only the `name` field of `metadata`. The rest of `metadata`, and the `status` section,
            // matter only to Kubernetes.
            "metadata" => {
                let name = item.as_table()?.iter().find(|(key, _)| key == "name");
                name.map_or(Ok(()), |(_, name)| keys::set(spec, "name", name))?;
            }
            "status" => (),
            "spec" => job_spec(spec, item.as_table()?)?,
            _ => return Ok(false),
        }
        Ok(true)
    })
}

fn job_spec(spec: &mut Spec, table: &Table) -> Result<(), SpecError> {
    for_each_field(table, "spec.", |key, item| {
        match key {
            // These two fields are handled together, after this loop.
            "completions" | "parallelism" => (),
            "completionMode" if matches!(item.as_text()?, "Indexed" | "NonIndexed") => (),
            "backoffLimit" => keys::set(spec, "retries", item)?,
            "activeDeadlineSeconds" => {
                let secs = item.as_number(1..=u32::MAX)?;
                spec.kubernetes.get_or_insert_default().deadline_secs = Some(secs.into());
            }
            "suspend" | "manualSelector" if matches!(item.value, SpecValue::Bool(false, _)) => (),
            "selector" | "podReplacementPolicy" | "ttlSecondsAfterFinished" => (),
            "template" => for_each_field(item.as_table()?, "spec.template.", |key, item| {
                match key {
                    "metadata" => (),
                    "spec" => pod(spec, item.as_table()?)?,
                    _ => return Ok(false),
                }
                Ok(true)
            })?,
            _ => return Ok(false),
        }
        Ok(true)
    })?;
    let find =
        |wanted| table.iter().find(|(key, item)| key == wanted && !is_empty(item)).map(|(_, item)| item);
    let at_once = find("parallelism").map(|item| item.as_number(1..=u32::MAX)).transpose()?;
    // Without `completions`, the number of tasks equals `parallelism`.
    if let Some(count) = find("completions").or_else(|| find("parallelism")) {
        keys::set(spec, "array", count)?;
    }
    if let Some(array) = &mut spec.array {
        array.at_once = at_once.unwrap_or(1);
    }
    let is_indexed = find("completionMode").is_some_and(|mode| mode.as_text() == Ok("Indexed"));
    // Use the pod's `subdomain` field only if `completionMode` is `Indexed`. A subdomain gives each pod a
    // host name that contains the pod's index. In other modes, pods have no index.
    let template = find("template").and_then(|item| item.as_table().ok()).unwrap_or_default();
    let pod = template.iter().find(|(key, _)| key == "spec").and_then(|(_, item)| item.as_table().ok());
    let subdomain = pod.unwrap_or_default().iter().find(|(key, _)| key == "subdomain").filter(|_| is_indexed);
    subdomain.map_or(Ok(()), |(_, item)| {
        ranks::of_kubernetes(spec, item.as_text()?).map_err(|why| item.error(why))
    })
}

fn pod(spec: &mut Spec, table: &Table) -> Result<(), SpecError> {
    for_each_field(table, "spec.template.spec.", |key, item| {
        match key {
            // `job_spec` handles this field.
            "subdomain" => (),
            "restartPolicy" if matches!(item.as_text()?, "Never" | "OnFailure") => (),
            "activeDeadlineSeconds" => keys::set(spec, "time", item)?,
            "terminationGracePeriodSeconds" => spec.grace_secs = item.as_number(0..=u32::MAX)?.into(),
            "nodeSelector" => {
                for (label, value) in item.as_table()? {
                    spec.on.extend(node_label(label, value)?);
                }
            }
            "securityContext" => spec.kubernetes.get_or_insert_default().identity.add(item)?,
            "volumes" => drop(volumes(table)?),
            "containers" => match item.as_list()? {
                [one] => container(spec, one.as_table()?, table)?,
                _ => return Err(item.error("a job must have exactly one container")),
            },
            _ if IGNORED_POD_FIELDS.contains(&key) => (),
            _ => return Ok(false),
        }
        Ok(true)
    })
}

/// Translates a `nodeSelector` entry to a kosfs node label. Returns `None` if every node matches.
fn node_label(label: &str, value: &SpecItem) -> Result<Option<String>, SpecError> {
    let word = value.as_word()?;
    Ok(Some(match label.strip_prefix("beta.").unwrap_or(label) {
        "kubernetes.io/hostname" => format!("host={word}"),
        "kubernetes.io/os" if word == "linux" => return Ok(None),
        "kubernetes.io/os" => return Err(value.error(format!("{label}={word}: all nodes run linux"))),
        "kubernetes.io/arch" => match word {
            "amd64" => "arch=x86_64".to_owned(),
            "arm64" => "arch=aarch64".to_owned(),
            other => format!("arch={other}"),
        },
        _ => format!("{label}={word}"),
    }))
}

fn container(spec: &mut Spec, table: &Table, pod: &Table) -> Result<(), SpecError> {
    for_each_field(table, "container: ", |key, item| {
        match key {
            "image" => spec.kubernetes.get_or_insert_default().image = Some(reference(item)?),
            "name" | "imagePullPolicy" | "terminationMessagePath" | "terminationMessagePolicy" => {}
            "command" => item.as_list().and_then(|_| keys::set(spec, "command", item))?,
            "args" => keys::set(spec, "args", item)?,
            "env" => {
                for variable in item.as_list()? {
                    environment(spec, variable)?;
                }
            }
            "securityContext" => spec.kubernetes.get_or_insert_default().identity.add(item)?,
            "workingDir" if item.as_text()?.starts_with('/') => {
                spec.kubernetes.get_or_insert_default().working_dir = Some(item.as_text()?.to_owned())
            }
            "workingDir" => return Err(item.error("workingDir: expected an absolute path")),
            "volumeMounts" => {
                // Ignore an invalid volume list here. That error is reported when the pod's own `volumes`
                // field is parsed.
                if let Ok(volumes) = volumes(pod) {
                    spec.kubernetes.get_or_insert_default().empty_dirs = volume_mounts(item, volumes)?;
                }
            }
            "resources" => resources(spec, item.as_table()?)?,
            _ => return Ok(false),
        }
        Ok(true)
    })
}

/// Validates an image name in the form that `docker pull` accepts.
fn reference(item: &SpecItem) -> Result<String, SpecError> {
    let name = item.as_text()?;
    let is_known = |c: char| c.is_ascii_alphanumeric() || "._-/:@".contains(c);
    if name.chars().all(is_known) && name.split('/').all(|part| !["", ".", ".."].contains(&part)) {
        return Ok(name.to_owned());
    }
    Err(item.error(format!("image: {name:?} is not a valid image name, such as python:3.12")))
}

fn environment(spec: &mut Spec, item: &SpecItem) -> Result<(), SpecError> {
    let empty = SpecItem::text(item.line, "");
    match item.as_table()? {
        [(name, what), (value, is)] | [(value, is), (name, what)] if name == "name" && value == "value" => {
            keys::variable(spec, what.as_text()?, is)
        }
        [(name, what), (from, source)] | [(from, source), (name, what)]
            if name == "name" && from == "valueFrom" =>
        {
            let namespace = spec.kubernetes.as_ref().and_then(|options| options.namespace.as_deref());
            let value = SpecItem::text(item.line, field_value(source, namespace)?);
            keys::variable(spec, what.as_text()?, &value)
        }
        [(name, what)] if name == "name" => keys::variable(spec, what.as_text()?, &empty),
        _ => Err(item.error("env: each entry needs a name, and either value or valueFrom")),
    }
}

/// Parses a container's `resources`. Limits are enforced, whereas requests only affect scheduling.
fn resources(spec: &mut Spec, table: &Table) -> Result<(), SpecError> {
    let mut options = spec.kubernetes.take().unwrap_or_default();
    for_each_field(table, "resources.", |section, item| {
        let is_limit = section == "limits";
        if !is_limit && section != "requests" {
            return Ok(false);
        }
        for_each_field(item.as_table()?, &format!("resources.{section}."), |key, item| {
            match key {
                "cpu" => *(if is_limit { &mut spec.cpus } else { &mut options.cpus }) = Some(cpus(item)?),
                "memory" => {
                    let bytes = quantity::thousandths(item)?.div_ceil(1000);
                    *(if is_limit { &mut spec.mem_bytes } else { &mut options.mem_bytes }) = Some(bytes);
                }
                "nvidia.com/gpu" => gpus(spec, "gpu=nvidia", item)?,
                "amd.com/gpu" => gpus(spec, "gpu=amd", item)?,
                "gpu.intel.com/i915" | "gpu.intel.com/xe" => gpus(spec, "gpu=intel", item)?,
                _ => return Ok(false),
            }
            Ok(true)
        })?;
        Ok(true)
    })?;
    spec.kubernetes = Some(options);
    Ok(())
}

/// Parses a number of GPUs. If it is not zero, restricts the job to the nodes that have `label`, which names
/// the GPU vendor.
fn gpus(spec: &mut Spec, label: &str, item: &SpecItem) -> Result<(), SpecError> {
    keys::set(spec, "gpus", item)?;
    if spec.gpus > 0 {
        spec.on.push(label.into());
    }
    Ok(())
}

/// Parses a CPU quantity, rounding it up to whole cores.
fn cpus(item: &SpecItem) -> Result<u32, SpecError> {
    let cpus = quantity::thousandths(item)?.div_ceil(1000);
    if cpus > CPUS_MAX {
        return Err(item.error(format!("a task can request at most {CPUS_MAX} CPUs")));
    }
    Ok(cpus as u32)
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::super::{Ranks, expand, parse};
    use super::*;

    const CONTAINER: &str = "  template:\n    spec:\n      restartPolicy: Never\n      containers:\n      - name: c\n        command: [x]\n";

    fn job(spec: &str, of_container: &str) -> Result<Spec, String> {
        let text = format!("apiVersion: batch/v1\nkind: Job\nspec:\n{spec}{CONTAINER}{of_container}");
        parse(text.as_bytes()).map_err(|e| e.to_string())
    }

    #[test]
    fn limits_and_requests_are_parsed_separately() {
        let with = |limits: &str, requests: &str| {
            let resources = format!(
                "        resources:\n          limits: {{{limits}}}\n          requests: {{{requests}}}\n"
            );
            let spec = job("", &resources).expect("a job");
            let options = spec.kubernetes.expect("of Kubernetes");
            ((spec.cpus, spec.mem_bytes), (options.cpus, options.mem_bytes))
        };
        assert_eq!(
            with("cpu: 2, memory: 1Gi", "cpu: 500m, memory: 64Mi"),
            ((Some(2), Some(1 << 30)), (Some(1), Some(64 << 20)))
        );
        assert_eq!(with("cpu: 0.5, memory: 500M", ""), ((Some(1), Some(500_000_000)), (None, None)));
        assert_eq!(with("", "cpu: \"1.5\", memory: 1.5Gi"), ((None, None), (Some(2), Some(3 << 29))));
        for wrong in ["cpu: 1.5.2", "memory: 5X", "memory: -1", "cpu: 0", "cpu: .", "cpu: 5000"] {
            let refused = job("", &format!("        resources: {{limits: {{{wrong}}}}}\n")).expect_err(wrong);
            assert!(refused.starts_with("line 10: "), "{refused}");
        }
    }

    #[test]
    fn task_count_follows_completions_and_parallelism() {
        let array = |spec: &str| job(spec, "").map(|spec| (spec.tasks().count, spec.tasks().at_once));
        assert_eq!(array(""), Ok((1, 1)));
        assert_eq!(array("  parallelism: 3\n"), Ok((3, 3)));
        assert_eq!(array("  completions: 5\n"), Ok((5, 1)));
        assert_eq!(array("  parallelism: 2\n  completions: 5\n"), Ok((5, 2)));
        assert!(array("  parallelism: 0\n").is_err());
    }

    #[test]
    fn indexed_job_with_subdomain_becomes_gang() {
        let ranks = |spec: &str| {
            let text =
                format!("apiVersion: batch/v1\nkind: Job\nspec:\n{spec}{CONTAINER}      subdomain: mesh\n");
            parse(text.as_bytes())
                .map(|spec| (spec.ranks.clone(), spec.tasks().count, spec.gang))
                .map_err(|e| e.to_string())
        };
        let mesh = Ranks { count: 3, subdomain: Some("mesh".into()), ..Ranks::default() };
        let indexed = "  completionMode: Indexed\n  completions: 3\n";
        assert_eq!(ranks(&format!("{indexed}  parallelism: 3\n")), Ok((Some(mesh), 3, true)));
        assert_eq!(ranks("  completions: 3\n"), Ok((None, 3, false)));
        let refused = ranks(indexed).expect_err("one after the other");
        assert!(refused.contains("parallelism: 3"), "{refused}");
    }

    #[test]
    fn headless_service_may_stand_beside_the_job() {
        let job = format!(
            "apiVersion: batch/v1\nkind: Job\nspec:\n{CONTAINER}      terminationGracePeriodSeconds: 120\n"
        );
        let beside = |other: &str| parse(format!("apiVersion: v1\n{other}\n---\n{job}---\n").as_bytes());
        assert_eq!(beside("kind: Service\nspec: {clusterIP: None}").map(|spec| spec.grace_secs), Ok(120));
        assert!(
            beside("kind: Service\nspec: {type: NodePort}").is_err() && beside("kind: ConfigMap").is_err()
        );
    }

    #[test]
    fn nodes_are_selected_by_the_labels_of_kubernetes() {
        let text = format!(
            "apiVersion: batch/v1\nkind: Job\nspec:\n{CONTAINER}      nodeSelector:\n        kubernetes.io/os: linux\n        \
            kubernetes.io/arch: amd64\n        kubernetes.io/hostname: n1\n        disk: ssd\n"
        );
        let spec = parse(text.as_bytes()).expect("a job");
        assert_eq!(spec.on, ["arch=x86_64", "host=n1", "disk=ssd"]);
        let refused = parse(text.replace("linux", "windows").as_bytes()).expect_err("no such node");
        assert!(refused.to_string().contains("linux"), "{refused}");
    }

    #[test]
    fn all_problems_of_a_file_are_reported() {
        let lines = |text: String| text.lines().map(|line| line[5..7].to_owned()).collect::<Vec<_>>();
        let container = "        workingDir: here\n        securityContext: {privileged: true}\n        \
    volumeMounts: [{name: v, mountPath: /proc/x}]\n      volumes: [{name: v, emptyDir: {}}]\n";
        assert_eq!(lines(job("", container).expect_err("refused")), ["10", "11", "12"]);
        for text in ["command = 'x'\nmem = 'x'\ncpus = 0", "#!/bin/sh\n#KOS --mem=x\n#SBATCH -c0"] {
            assert_eq!(lines(parse(text.as_bytes()).expect_err(text).to_string()), ["2:", "3:"]);
        }
    }

    #[test]
    fn variable_references_are_expanded() {
        let value = |name: &str| (name == "A").then_some("1");
        for (text, expanded) in [
            ("$(A) $(B) $A", "1 $(B) $A"),
            ("$$(A) $$$(A) $$", "$(A) $1 $"),
            ("$(A", "$(A"),
            ("$(date $(A))", "$(date $(A))"),
            ("", ""),
        ] {
            assert_eq!(expand(text, &mut 10, value).as_deref(), Some(expanded), "{text}");
        }
    }
}
