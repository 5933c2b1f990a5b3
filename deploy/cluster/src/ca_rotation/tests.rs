//! Runs the stages on the directories of simulated servers.

use std::{collections::BTreeMap, fs};

use jiff::Timestamp;
use tempfile::TempDir;

use super::{
    Stage,
    envelope::{Envelope, PrivateKey},
    files,
    record::{self, MachineReport, Participant, Record},
    requests,
};
use crate::{backup::secret, keys, token::Token};

const NOW: Timestamp = Timestamp::UNIX_EPOCH;

struct Server {
    id: u64,
    directory: TempDir,
}

impl Server {
    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.directory.path().join("pki").join(name)).unwrap_or_default()
    }

    fn key(&self, record: &Record) -> PrivateKey {
        PrivateKey::read_or_generate(self.directory.path(), &record.id).unwrap()
    }

    fn plan(&self, record: &Record) -> files::FileChanges {
        let private = record.private_keys(self.id, &self.key(record)).unwrap();
        files::plan_server(self.directory.path(), record.stage, &record.public, &private).unwrap()
    }

    fn install(&self, record: &Record) {
        if record.stage.needs_servers() {
            files::install(self.directory.path(), &self.plan(record)).unwrap();
        }
    }

    fn serving_ca(&self) -> String {
        keys::first_certificate(&(self.read("serving-ca.crt") + &self.read("ca.crt"))).to_owned()
    }

    /// For each key with which `peer` signs, whether this server trusts it.
    fn trusts(&self, peer: &Self) -> Vec<bool> {
        let public = |server: &Self| {
            rcgen::KeyPair::from_pem(&server.read(keys::SERVICE_ACCOUNT_KEY))
                .unwrap()
                .public_key_pem()
        };
        let tokens =
            (public(self) + &self.read(keys::SERVICE_ACCOUNT_PUBLIC)).contains(&public(peer));
        let names = keys::CA_NAMES.map(|(name, _)| format!("{name}.crt"));
        let cas = names
            .iter()
            .map(|name| self.read(name).contains(keys::first_certificate(&peer.read(name))));
        cas.chain([tokens, self.read("ca.crt").contains(&peer.serving_ca())]).collect()
    }
}

fn servers<const N: usize>() -> [Server; N] {
    let source = tempfile::tempdir().unwrap();
    keys::generate(source.path()).unwrap();
    std::array::from_fn(|id| {
        let directory = tempfile::tempdir().unwrap();
        keys::import(&directory.path().join("pki"), &keys::export(source.path()).unwrap()).unwrap();
        Server { id: id as u64, directory }
    })
}

/// A record in [`Stage::Trusting`].
fn start_rotation(servers: &[&Server]) -> Record {
    let mut record = Record::new(0).next(NOW);
    let recipients: BTreeMap<u64, String> =
        servers.iter().map(|server| (server.id, server.key(&record).public_key())).collect();
    record.generate_keys(&recipients, true).unwrap();
    record
}

/// Runs a rotation until only the first server has installed `last`, and checks mutual trust after
/// every change.
fn rotate([first, second]: [&Server; 2], last: Stage) {
    let mut record = start_rotation(&[first, second]);
    loop {
        for server in [first, second] {
            server.install(&record);
            assert!(
                !first.trusts(second).contains(&false) && !second.trusts(first).contains(&false),
                "{:?}",
                record.stage
            );
            if record.stage == last {
                return;
            }
        }
        record = record.next(NOW);
    }
}

#[test]
fn servers_trust_each_other_wherever_a_rotation_starts_over() {
    for interrupted in [Stage::Trusting, Stage::Switching, Stage::Serving, Stage::Dropping] {
        let [first, second, removed] = servers();
        rotate([&first, &second], interrupted);
        rotate([&second, &first], Stage::Done);
        assert!(!first.trusts(&removed).contains(&true), "{interrupted:?}");
        assert_eq!(first.read("ca.crt"), second.serving_ca());
    }
}

#[test]
fn old_credentials_work_until_the_confirmation() {
    let [first, second, old] = servers();
    rotate([&first, &second], Stage::Confirming);
    assert!(!first.trusts(&old).contains(&false));
    assert_eq!(first.serving_ca(), old.read("ca.crt"));
    assert_ne!(first.read("ca.key"), old.read("ca.key"));
}

#[test]
fn an_interrupted_installation_is_completed_and_can_be_repeated() {
    let [server] = servers();
    let directory = server.directory.path();
    let old_key = server.read("ca.key");
    let trusting_record = start_rotation(&[&server]);
    server.install(&trusting_record);
    let record = trusting_record.next(NOW);
    let blocked_path = directory.join("pki/node-ca.key");
    let changes = server.plan(&record);
    fs::remove_file(&blocked_path).unwrap();
    fs::create_dir(&blocked_path).unwrap();
    assert!(files::install(directory, &changes).is_err());
    fs::remove_dir(&blocked_path).unwrap();
    files::recover(directory).unwrap();
    for (name, key) in record.private_keys(0, &server.key(&record)).unwrap() {
        assert_eq!(server.read(&name), key);
    }
    let recovered = keys::export(&directory.join("pki")).unwrap();
    server.install(&record);
    assert_eq!(keys::export(&directory.join("pki")).unwrap(), recovered);
    assert_eq!(server.read("serving-ca.key"), old_key);
}

#[test]
fn only_the_recipient_opens_the_new_keys() {
    let [server, peer] = servers();
    let earlier = server.key(&Record::new(0));
    let record = start_rotation(&[&server]);
    assert!(!serde_json::to_string(&record).unwrap().contains("PRIVATE KEY"));
    assert_eq!(record.private_keys(0, &server.key(&record)).unwrap().len(), 5);
    assert!(
        record.private_keys(0, &peer.key(&record)).is_err()
            && record.private_keys(0, &earlier).is_err()
    );
    assert!(
        Envelope::seal(&"0".repeat(64), Vec::new()).is_err()
            && Envelope::seal("", Vec::new()).is_err()
    );
}

#[test]
fn a_rotation_starts_over_after_a_change_of_members_or_epoch_or_a_lost_key() {
    let [first, second] = servers();
    let mut record = start_rotation(&[&first, &second]);
    assert!(!record.is_outdated(0, &[1, 0], Some(&first.key(&record).public_key())));
    assert!(
        record.is_outdated(0, &[0, 1], Some("another key")) && record.is_outdated(1, &[0, 1], None)
    );
    for members in [&[0][..], &[0, 2], &[0, 1, 2]] {
        assert!(record.is_outdated(0, members, None), "{members:?}");
    }
    record.stage = Stage::Done;
    assert!(!record.is_outdated(1, &[7], None));
}

#[test]
fn a_rotation_names_older_and_pending_machines() {
    let record = Record::new(0).next(NOW);
    let machine = |name: &str, member: Option<u64>, step: Option<String>| Participant {
        name: name.to_owned(),
        member,
        report: step.map(|step| MachineReport { step, ..MachineReport::default() }),
    };
    let machines = [
        machine("server", Some(1), Some(record.step())),
        machine("off", None, Some(String::new())),
        machine("old", None, None),
    ];
    record::check_upgraded(&machines[..2]).unwrap();
    assert!(record::check_upgraded(&machines).unwrap_err().to_string().contains("CAs: old;"));
    assert_eq!(record::pending_machines(&record, &machines), ["off", "old"]);
    assert_eq!(record::pending_machines(&record.next(NOW), &machines), ["server"]);
}

#[test]
fn only_a_node_acknowledges_a_stage() {
    let nodes = ["system:nodes".to_owned()];
    assert_eq!(requests::node_name("system:node:a", &nodes).ok(), Some("a"));
    assert!(
        requests::node_name("system:node:a", &[]).is_err()
            && requests::node_name("system:anonymous", &nodes).is_err()
    );
}

#[test]
fn a_former_token_is_recognized_but_not_another_clusters() {
    let [server] = servers();
    let [foreign] = servers();
    let [own_token, foreign_token] =
        [&server, &foreign].map(|server| Token::generate(&server.read("ca.crt")).unwrap());
    server.install(&start_rotation(&[&server]));
    assert!(!own_token.pins(&server.read("ca.crt")));
    assert!(
        files::was_pinned(server.directory.path(), &own_token)
            && !files::was_pinned(server.directory.path(), &foreign_token)
    );
}

#[test]
fn the_former_backup_secret_is_kept() {
    let [server] = servers();
    let directory = server.directory.path();
    let read = |name: &str| fs::read_to_string(directory.join(name)).unwrap();
    secret::generate(&directory.join(secret::FILE), &directory.join("pki")).unwrap();
    let former = read(secret::FILE);
    for _ in 0..2 {
        files::install(directory, &files::plan_backup_secret(directory, "new key", NOW).unwrap())
            .unwrap();
        assert_eq!(read("backup-secret-until-19700101T000000Z"), former);
        assert_eq!(read(secret::FILE), secret::derive(b"new key"));
    }
}
