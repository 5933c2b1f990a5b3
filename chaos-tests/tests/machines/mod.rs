//! Clusters on separate machines, formed and operated with the documented commands only.
//!
//! Set `KONTIKI_TEST_LOGS` to a directory to keep the machines' logs.

mod autoscaler;
mod backup_settings;
mod backups;
mod certificates;
mod cpu_models;
mod divergence;
mod explicit_flags;
mod forming;
mod member_removal;
mod members;
mod preflight;
mod refusals;
mod released;
mod scale;
mod secrets;
mod standalone;

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    machine::Machine,
    s3::seaweedfs,
    suites::{Case, Test},
};

use crate::wait;

const TESTS: &[(&str, Test)] = &[
    ("five_machines_serve_nginx_and_survive_the_first_server", forming::five_machines),
    ("a_refused_join_names_its_cause_and_leaves_nothing", refusals::refused_joins),
    ("a_node_refuses_to_start_without_a_cgroup_controller", preflight::missing_controllers),
    ("doctor_reports_port_conflicts_but_not_a_running_node", preflight::doctor),
    ("servers_are_replaced_and_removed_without_losing_a_write", members::replace_and_remove),
    ("member_removal_completes_through_any_server", member_removal::through_any_server),
    ("simulated_nodes_stay_ready_when_the_leader_is_killed", scale::leader_killed),
    ("server_without_its_data_forms_no_new_cluster", members::missing_data),
    ("a_reset_recovers_from_a_lost_quorum", members::reset),
    ("a_diverged_server_stops_serving_until_it_is_resynced", divergence::quarantine_and_resync),
    ("the_encryption_key_is_rotated_through_interruptions", secrets::rotation),
    ("the_autoscaler_runs_a_command_for_each_machine", autoscaler::command),
    ("the_autoscaler_calls_a_grpc_provider", autoscaler::grpc),
    ("explicit_flags_get_clear_refusals_and_warnings", explicit_flags::limits),
    ("scheduler_and_controllers_run_standalone", standalone::scheduler_and_controllers),
    ("a_backup_restores_the_cluster_on_other_machines", backups::restore_from_directory),
    ("s3_settings_serve_only_the_backups", backup_settings::isolation),
    ("certificates_renew_themselves", certificates::renewal),
    ("the_released_data_opens_and_its_flags_exist", released::data_and_flags),
    ("the_server_and_the_backup_of_0_2_0_open", released::server_and_backup_of_0_2_0),
    ("the_server_and_the_backup_of_0_3_0_open", released::server_and_backup_of_0_3_0),
];

pub fn cases() -> Vec<Case> {
    let s3 = Case::new("backups_go_to_s3_on_schedule_and_come_back", backups::s3).skip_if(
        seaweedfs()
            .is_none()
            .then_some("needs SeaweedFS, which `make end-to-end` fetches on x86-64"),
    );
    TESTS
        .iter()
        .map(|&(name, test)| Case::new(name, test))
        .chain([s3])
        .chain(cpu_models::case())
        .collect()
}

/// Creates a cluster, and returns the server and agent join arguments that its first server prints.
pub fn init(first: &mut Machine<'_>, flags: &str) -> Result<(String, String)> {
    first.start(&format!("server --cluster-init {flags}"))?;
    let printed = |role: &str| {
        let log = first.log();
        let line = log
            .lines()
            .find_map(|line| line.strip_prefix("  kontiki ").filter(|line| line.starts_with(role)));
        line.map(str::to_owned).with_context(|| log.clone())
    };
    wait("the first server prints the join commands", || {
        Ok((printed("server")?, printed("agent")?))
    })
}

/// Waits until `kontiki status` on a server reports a healthy cluster of this size.
pub fn wait_healthy(server: &Machine<'_>, voters: usize, nodes: usize) -> Result<()> {
    wait(&format!("the cluster has {voters} servers and {nodes} nodes"), || {
        let status = server.kontiki("status")?;
        let count = |word: &str| status.matches(word).count();
        ensure!(
            (count(" leader "), count(" follower "), count(" joining ")) == (1, voters - 1, 0),
            "{status}"
        );
        ensure!(status.contains(&format!("nodes: {nodes} of {nodes} Ready")), "{status}");
        Ok(())
    })
}

/// Runs a `kontiki` command that prints a table, and returns the rows split into columns, without
/// the header.
fn rows(machine: &Machine<'_>, command: &str) -> Result<Vec<Vec<String>>> {
    Ok(machine
        .kontiki(command)?
        .lines()
        .skip(1)
        .map(|line| line.split_whitespace().map(str::to_owned).collect())
        .collect())
}
