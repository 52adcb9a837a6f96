//! The conformance suite for executors.
//!
//! The checks are in the modules `lifecycle`, `limits`, `hostile` and `images`. Each check takes an
//! `ExecutorFixture`. The `native` module runs all checks against the native executor, and adds tests that
//! are specific to that executor.

mod fixture;
mod hostile;
mod images;
mod lifecycle;
mod limits;
mod native;

/// Defines one test per conformance check. Each test evaluates `$make` to get a fresh executor.
macro_rules! conformance {
    ($make:expr) => {
        conformance!($make; lifecycle: task_gets_requested_user_and_environment, start_failure_is_reported, termination_reaches_all_processes,
            task_freezes_and_thaws, task_exit_kills_background_processes, task_has_private_mounts,
            repeated_tasks_start_in_identical_state, resource_usage_is_reported,
            ranks_resolve_each_others_hosts);
        conformance!($make; limits: memory_limit_covers_all_processes, processes_are_bounded, cpu_time_is_bounded,
            temporary_files_are_bounded_and_private, gpus_have_one_task_at_a_time,
            gpu_task_can_name_threads_but_not_change_settings);
        conformance!($make; hostile: foreign_and_unlisted_files_are_denied,
            listed_paths_must_be_accessible_and_on_mount, other_processes_are_out_of_reach,
            the_nodes_state_and_services_are_out_of_reach, network_is_available_only_on_request,
            dangerous_syscalls_are_denied, host_files_are_read_only);
        conformance!($make; images: image_replaces_host_root, an_archive_is_unpacked_once, image_is_opened_with_submitter_permissions,
            image_has_hosts_with_and_without_network, apptainer_directory_starts_through_its_scripts,
            oci_layout_directory_is_unpacked);
    };
    ($make:expr; $module:ident: $($name:ident),*) => {
        $(#[test]
        fn $name() {
            crate::$module::$name(&$make);
        })*
    };
}
pub(crate) use conformance;
