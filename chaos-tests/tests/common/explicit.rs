//! Three servers and an agent, with certificates and membership set explicitly by flags. Release
//! 0.1.0 accepts the same flags.

use std::net::IpAddr;

use anyhow::{Context, Result};
use kontiki_chaos_tests::{
    cluster::eventually,
    host::{Host, WAIT_TIMEOUT},
    kubectl::{Kubectl, program},
    machine::{Machine, NO_DISK_EVICTION},
};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, SanType,
};
use serde_json::json;

const ENCRYPTION: &str = "apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
  - resources: [secrets]
    providers: [{aesgcm: {keys: [{name: own, secret: MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=}]}}]
";

/// The cluster's machines. Their files, such as `ca.crt`, `store-ca.crt`, `s1-store.crt` and
/// `s1.kubeconfig`, are in the host's directory.
pub struct ExplicitCluster<'a> {
    host: &'a Host,
    pub servers: [Machine<'a>; 3],
    pub agent: Machine<'a>,
}

impl<'a> ExplicitCluster<'a> {
    /// Boots the machines and writes their certificates and configuration, without starting a
    /// server or agent.
    pub fn new(host: &'a Host, kubelet_configuration: &str) -> Result<Self> {
        let servers = [
            Machine::new(host, "s1", 1)?,
            Machine::new(host, "s2", 2)?,
            Machine::new(host, "s3", 3)?,
        ];
        let agent = Machine::new(host, "agent", 4)?;
        let ca = write_ca(host, "ca")?;
        let store_ca = write_ca(host, "store-ca")?;
        write_certificate(host, &ca, "admin", ("admin", "system:masters"), &[])?;
        write_certificate(
            host,
            &ca,
            "agent",
            ("system:node:agent", "system:nodes"),
            &[&agent.address],
        )?;
        for server in &servers {
            let name = server.name.as_str();
            write_certificate(
                host,
                &ca,
                name,
                ("kube-apiserver", "servers"),
                &[&server.address, "10.96.0.1"],
            )?;
            write_certificate(
                host,
                &store_ca,
                &format!("{name}-store"),
                (name, "store"),
                &[&server.address],
            )?;
            let kubeconfig = json!({
                "apiVersion": "v1",
                "kind": "Config",
                "clusters": [{
                    "name": "test",
                    "cluster": { "server": server.url(), "certificate-authority": "ca.crt" },
                }],
                "users": [{
                    "name": "admin",
                    "user": { "client-certificate": "admin.crt", "client-key": "admin.key" },
                }],
                "contexts": [{ "name": "test", "context": { "cluster": "test", "user": "admin" } }],
                "current-context": "test",
            });
            host.write(&format!("{name}.kubeconfig"), kubeconfig.to_string())?;
        }
        host.write("service-account.key", KeyPair::generate()?.serialize_pem())?;
        host.write("encryption.yaml", ENCRYPTION)?;
        let header = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n";
        host.write("kubelet.yaml", format!("{header}{NO_DISK_EVICTION}{kubelet_configuration}"))?;
        Ok(Self { host, servers, agent })
    }

    /// The arguments of a server.
    pub fn server_line(&self, index: usize) -> String {
        let files = self.host.directory().display();
        let Machine { name, address, .. } = &self.servers[index];
        let members = self
            .servers
            .each_ref()
            .map(|server| format!("{}=https://{}:2380", server.name, server.address))
            .join(",");
        format!(
            "server --name {name} --advertise-address {address} --data-dir /var/lib/kontiki/store --initial-cluster {members}
             --store-ca-file {files}/store-ca.crt --store-cert-file {files}/{name}-store.crt
             --store-key-file {files}/{name}-store.key
             --client-ca-file {files}/ca.crt --tls-cert-file {files}/{name}.crt --tls-private-key-file {files}/{name}.key
             --kubelet-client-certificate-file {files}/admin.crt --kubelet-client-key-file {files}/admin.key
             --service-account-signing-key-file {files}/service-account.key --encryption-provider-config {files}/encryption.yaml"
        )
    }

    pub fn start_server(&mut self, index: usize) -> Result<()> {
        let line = self.server_line(index);
        self.servers[index].start(&line)
    }

    pub fn start_agent(&mut self) -> Result<()> {
        let files = self.host.directory().display();
        let servers = self.servers.each_ref().map(Machine::url).join(",");
        let line = format!(
            "agent --node-name agent --node-ip {} --servers {servers} --data-dir /var/lib/kontiki/agent --ca-file {files}/ca.crt
             --cert-file {files}/agent.crt --key-file {files}/agent.key --kubelet-config {files}/kubelet.yaml",
            self.agent.address
        );
        self.agent.start(&line)
    }

    /// kubectl for one server.
    pub fn kubectl(&self, index: usize) -> Result<Kubectl> {
        let kubeconfig =
            self.host.directory().join(format!("{}.kubeconfig", self.servers[index].name));
        Ok(Kubectl::new(&program()?, &kubeconfig))
    }

    /// Waits for a server's `/readyz`.
    pub fn wait_ready(&self, index: usize) -> Result<()> {
        let kubectl = self.kubectl(index)?;
        let ready = eventually(WAIT_TIMEOUT, "the server is ready", || {
            kubectl.run(&["get", "--raw", "/readyz"]).map(Some)
        });
        ready.map(drop).with_context(|| self.servers[index].log())
    }
}

fn parameters(common_name: &str) -> CertificateParams {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, common_name);
    parameters.not_after = rcgen::date_time_ymd(2044, 1, 1);
    parameters
}

fn write_ca(host: &Host, name: &str) -> Result<Issuer<'static, KeyPair>> {
    let key = KeyPair::generate()?;
    let mut parameters = parameters(name);
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    host.write(&format!("{name}.crt"), parameters.self_signed(&key)?.pem())?;
    Ok(Issuer::new(parameters, key))
}

fn write_certificate(
    host: &Host,
    ca: &Issuer<'_, KeyPair>,
    file: &str,
    (user, group): (&str, &str),
    addresses: &[&str],
) -> Result<()> {
    let key = KeyPair::generate()?;
    let mut parameters = parameters(user);
    parameters.distinguished_name.push(DnType::OrganizationName, group);
    parameters.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
    for address in addresses {
        parameters.subject_alt_names.push(SanType::IpAddress(address.parse::<IpAddr>()?));
    }
    host.write(&format!("{file}.crt"), parameters.signed_by(&key, ca)?.pem())?;
    host.write(&format!("{file}.key"), key.serialize_pem()).map(drop)
}
