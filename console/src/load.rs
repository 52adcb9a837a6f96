//! Ranks the users, jobs and machines by the filesystem load that they cause, from `sys/load`.

use crate::amount::{Bar, count, counted, size};
use crate::pages::truncated;
use crate::source::MountAccess;
use kos_types::accounts::show_user;
use kos_types::calls::LOAD;
use kos_view::status::StatusFields;

/// The number of rows in each ranking.
pub(crate) const ROWS_MAX: usize = 5;
/// In the ranking, a call weighs as much as a transfer of this many bytes, which takes about as long.
const CALL_BYTES: u64 = 64 << 10;

/// The busiest users, jobs or machines.
#[derive(Debug)]
pub(crate) struct Ranking {
    pub(crate) title: &'static str,
    pub(crate) rows: Vec<LoadRow>,
    /// The number of rows before the ranking was shortened.
    pub(crate) total: usize,
}

#[derive(Debug)]
pub(crate) struct LoadRow {
    pub(crate) name: String,
    pub(crate) job: Option<u64>,
    /// The row's share of the whole load.
    pub(crate) bar: Bar,
    /// The calls, the bytes read and the bytes written per second.
    pub(crate) rates: [String; 3],
}

fn weight(row: &StatusFields) -> u64 {
    let bytes = row.count("read_bytes_per_second").saturating_add(row.count("written_bytes_per_second"));
    row.count("calls_per_second").saturating_mul(CALL_BYTES).saturating_add(bytes)
}

/// Returns a space and the name of the job in a row of `sys/load`, or nothing if the name is not available.
fn job_name(source: &MountAccess, id: u64, row: &StatusFields) -> String {
    let status = source.read(&format!("jobs/{id}/status")).map(|text| StatusFields::parse(&text));
    let status = status.ok().filter(|status| status.count("uid") == row.count("uid"));
    status.map(|status| format!(" {}", truncated(&status.display("name"), 40))).unwrap_or_default()
}

/// Returns the rankings that are not empty.
pub(crate) fn rankings(source: &MountAccess) -> Vec<Ranking> {
    let mut rows = source.rows(LOAD);
    rows.retain(|row| weight(row) > 0);
    rows.sort_by_key(|row| std::cmp::Reverse(weight(row)));
    let of_kind = |kind: &'static str| rows.iter().filter(move |row| row.display("kind") == kind);
    let whole = of_kind("machine").map(weight).fold(0, u64::saturating_add);
    let shown = |row: &StatusFields| {
        let (job, user) =
            (row.0.get("job").and_then(serde_json::Value::as_u64), || show_user(&row.display("uid")));
        let name = match job {
            Some(id) => format!("{id}{} ({})", job_name(source, id, row), user()),
            None if row.display("kind") == "user" => user(),
            None => row.display("host"),
        };
        let [read, written] =
            ["read_bytes_per_second", "written_bytes_per_second"].map(|key| size(row.count(key)));
        LoadRow {
            name,
            job,
            bar: Bar::new(&[("", weight(row))], whole),
            rates: [count(row.count("calls_per_second")), read, written],
        }
    };
    let ranking = |(title, kind)| Ranking {
        title,
        rows: of_kind(kind).take(ROWS_MAX).map(shown).collect(),
        total: of_kind(kind).count(),
    };
    let all = [("User", "user"), ("Job", "job"), ("Machine", "machine")].into_iter().map(ranking);
    all.filter(|ranking| ranking.total > 0).collect()
}

/// Describes the calls that a job has made, and its current rate.
pub(crate) fn of_job(source: &MountAccess, status: &StatusFields) -> Option<String> {
    let is_its = |row: &&StatusFields| {
        row.count("job") == status.count("id") && row.count("uid") == status.count("uid")
    };
    let rows = source.rows(LOAD);
    let row = rows.iter().find(is_its)?;
    let amounts = |suffix: &str| {
        let [calls, read, written] =
            ["calls", "read_bytes", "written_bytes"].map(|key| row.count(&format!("{key}{suffix}")));
        format!("{}, {} read, {} written", counted(calls, "call"), size(read), size(written))
    };
    let now =
        if weight(row) > 0 { format!("; each second {}", amounts("_per_second")) } else { String::new() };
    Some(amounts("") + &now)
}
