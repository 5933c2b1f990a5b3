//! Revocation of users, nodes and CAs, and the limits of what each identity may do.

mod ca_rotation;
mod controllers;
mod full_store;
mod hardening;
mod local_rotation;
mod nodes;
mod users;

use kontiki_chaos_tests::suites::{Case, Test};

const TESTS: &[(&str, Test)] = &[
    ("rotated_cas_lock_out_a_removed_server", ca_rotation::rotation),
    ("volumes_and_backups_survive_a_local_rotation", local_rotation::rotation),
    ("a_hardened_cluster_restricts_pods_and_hides_its_files", hardening::hardened_cluster),
    ("controllers_write_under_identities_that_users_cannot_assume", controllers::identities),
    ("a_deleted_node_is_out_until_it_has_a_new_token", nodes::node_removal),
    ("access_is_withdrawn_despite_a_full_store_and_finalizers", full_store::revoke_access),
    ("a_revoked_kubeconfig_is_refused_everywhere_and_a_new_one_works", users::revocation),
];

pub fn cases() -> Vec<Case> {
    TESTS.iter().map(|&(name, test)| Case::new(name, test)).collect()
}
