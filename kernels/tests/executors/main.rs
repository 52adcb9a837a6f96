//! The conformance suite for executors.
//!
//! `life`, `limits`, `hostile` and `images` contain checks that take a fixture from `room`. `native` runs
//! them against the native executor, and adds tests that are specific to it.

mod hostile;
mod images;
mod life;
mod limits;
mod native;
mod room;

/// Defines one test per conformance check. Each test evaluates `$make` to get a fresh executor.
macro_rules! conformance {
    ($make:expr) => {
        conformance!($make; life: it_runs_as_it_was_asked_to, what_cannot_begin_says_so, stops_reach_all_of_it,
            it_stands_still_and_goes_on, its_end_is_that_of_all_it_started, it_sees_its_own_tree,
            each_begins_like_the_first, what_it_used_is_told,
            parts_of_a_program_know_each_other);
        conformance!($make; limits: memory_is_bounded_for_all_of_it, processes_are_bounded, processors_are_bounded,
            scratch_files_are_bounded_and_its_own, gpus_have_one_task_at_a_time);
        conformance!($make; hostile: others_files_and_unnamed_regions_are_closed,
            regions_are_of_the_mount_and_of_who_may_reach_them, other_processes_are_out_of_reach,
            the_nodes_state_and_services_are_out_of_reach, the_network_is_there_for_who_asks,
            the_kernel_refuses_what_no_job_needs, the_machines_files_stay_as_they_are);
        conformance!($make; images: an_image_is_all_that_it_sees, an_archive_is_unpacked_once, an_image_is_its_submitters);
    };
    ($make:expr; $module:ident: $($name:ident),*) => {
        $(#[test]
        fn $name() {
            crate::$module::$name(&$make);
        })*
    };
}
pub(crate) use conformance;
