//! `kontiki dashboard`: serves the web dashboard until it is interrupted.

use std::path::PathBuf;

use anyhow::Result;
use kontiki_dashboard::{Dashboard, Options, browser};
use kontiki_host::output;

/// Flags of `kontiki dashboard`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Port on 127.0.0.1; 0 picks a free one [default: 8642, or a free one if that is in use]
    #[arg(long)]
    port: Option<u16>,
    /// Print the address without opening a browser
    #[arg(long)]
    no_open: bool,
    /// Path of the kubeconfig [default: $KUBECONFIG, ~/.kube/config or
    /// /etc/kontiki/admin.kubeconfig]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Name of the kubeconfig's context [default: the current one]
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
}

/// Prints the address and serves until SIGINT or SIGTERM.
pub fn run(Arguments { port, no_open, kubeconfig, context }: Arguments) -> Result<()> {
    let runtime = super::runtime()?;
    let result = runtime.block_on(async {
        let cancel = super::cancel_on_signal()?;
        // This path stays valid when an upgrade replaces the binary.
        let dashboard = Dashboard::bind(Options {
            port,
            kubeconfig,
            context,
            program: "/proc/self/exe".into(),
        })
        .await?;
        output::line(dashboard.url())?;
        if !no_open {
            let url = dashboard.launch_url();
            tokio::spawn(async move {
                if let Err(error) = browser::open(&url).await {
                    eprintln!(
                        "kontiki: cannot open a browser: {error:#}; open the address above yourself"
                    );
                }
            });
        }
        cancel.run_until_cancelled(Box::pin(dashboard.serve())).await;
        Ok(())
    });
    // Do not wait for a blocking status check that is still running.
    runtime.shutdown_background();
    result
}
