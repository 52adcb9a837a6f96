//! Formats the progress line that is shown while waiting for jobs.

use crate::cli::progress::bar;
use std::time::SystemTime;

use kos_view::status::{StatusFields, format_span};

const SPINNER: [char; 4] = ['|', '/', '-', '\\'];

pub(super) fn line(jobs: &[StatusFields], turns: usize, now: SystemTime) -> String {
    let sum = |key| jobs.iter().map(|job| job.count(key)).sum::<u64>();
    let time = format_span(jobs.iter().map(|job| job.seconds(now)).max().unwrap_or_default());
    let (total, done, failed) = (sum("tasks"), sum("tasks_done"), sum("tasks_failed"));
    if let ([job], 0..=1) = (jobs, total) {
        return format!("{} {} {time}", SPINNER[turns % SPINNER.len()], job.display("state"));
    }
    let bar = bar(done + failed, total);
    format!("{bar} {done} of {total} done, {} running, {failed} failed, {time}", sum("tasks_running"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, UNIX_EPOCH};

    fn status(tasks: [u32; 4]) -> StatusFields {
        let [total, running, done, failed] = tasks;
        StatusFields::parse(&format!(
            "state = \"running\"\ntasks = {total}\ntasks_running = {running}\ntasks_done = {done}\n\
             tasks_failed = {failed}\nstarted = 1970-01-01T00:01:00.000Z\n"
        ))
    }

    #[test]
    fn tasks_are_counted_over_all_jobs() {
        let now = UNIX_EPOCH + Duration::from_secs(125);
        let line = |jobs: &[StatusFields]| line(jobs, 5, now);
        assert_eq!(line(&[status([1, 1, 0, 0])]), "/ running 1m05s");
        let bar = "[#########...........]";
        assert_eq!(
            line(&[status([200, 4, 91, 1])]),
            format!("{bar} 91 of 200 done, 4 running, 1 failed, 1m05s")
        );
        let three = [status([1, 0, 1, 0]), status([1, 0, 0, 1]), status([2, 2, 0, 0])];
        assert_eq!(line(&three), "[##########..........] 1 of 4 done, 2 running, 1 failed, 1m05s");
        assert_eq!(line(&[StatusFields::default()]), "/ - 0s", "nothing was read yet");
    }
}
