//! `kontiki create token`.

use std::{
    io::{self, IsTerminal},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use kontiki_client::grpc;
use kontiki_proto::api;
use serde_json::json;

use crate::{
    changes::{apply::configuration::prune_nulls, flags::WriteFlags},
    completion,
    dry_run::DryRun,
    duration, object, output,
    session::Session,
};

/// The flags of `create token`.
#[derive(clap::Args, Debug)]
pub struct Arguments {
    /// Name of the ServiceAccount
    #[arg(add = completion::names("serviceaccounts"))]
    name: String,
    /// An audience of the token; can be repeated [default: the API server]
    #[arg(long)]
    audience: Vec<String>,
    /// Requested lifetime; 0 for the server's default
    #[arg(long, value_parser = duration::parse, default_value = "0")]
    duration: Duration,
    /// Kind of an object whose deletion ends the token's validity
    #[arg(
        long,
        value_name = "KIND",
        value_parser = ["Node", "Pod", "Secret"],
        requires = "bound_object_name"
    )]
    bound_object_kind: Option<String>,
    /// Name of that object
    #[arg(long, value_name = "NAME", requires = "bound_object_kind")]
    bound_object_name: Option<String>,
    /// UID of that object
    #[arg(long, value_name = "UID", requires = "bound_object_kind")]
    bound_object_uid: Option<String>,
}

impl Arguments {
    pub async fn run(&self, session: &Session, flags: &WriteFlags) -> Result<()> {
        ensure!(flags.dry_run.mode == DryRun::None, "create token has no --dry-run");
        ensure!(
            self.duration.subsec_nanos() == 0,
            "--duration cannot be expressed in units less than seconds"
        );
        let seconds = (!self.duration.is_zero()).then_some(self.duration.as_secs());
        let mut spec = json!({"audiences": self.audience, "expirationSeconds": seconds});
        if let Some(kind) = &self.bound_object_kind {
            spec["boundObjectRef"] = json!({
                "apiVersion": "v1",
                "kind": kind,
                "name": self.bound_object_name,
                "uid": self.bound_object_uid,
            });
        }
        prune_nulls(&mut spec);
        let request = api::CreateRequest {
            resource: Some(grpc::resource("v1", "serviceaccounts/token", &session.namespace)),
            name: self.name.clone(),
            object: object::encode(&json!({
                "apiVersion": "authentication.k8s.io/v1",
                "kind": "TokenRequest",
                "spec": spec,
            })),
            ..Default::default()
        };
        let response = session.client.create(request).await.context("failed to create token")?;
        output::print_warnings(&response.warnings);
        let issued = object::decode(response.object.as_ref())?;
        if let Some(printer) = flags.output.printer()? {
            return printer.print(&issued);
        }
        let token = object::text(&issued["status"]["token"]);
        if io::stdout().is_terminal() { output::line(token) } else { output::write(token) }
    }
}
