//! `--join` and its token, which `kontiki agent` and `kontiki server` share.

use std::path::PathBuf;

use anyhow::{Context, Result};
use kontiki_node::cluster::join_client::{Join, ServerUrl};

#[derive(clap::Args)]
#[group(skip)]
pub struct JoinFlags {
    /// Join the cluster of the server at https://HOST:PORT
    #[arg(long, value_name = "URL", env = "KONTIKI_JOIN")]
    join: Option<ServerUrl>,
    /// Join token from `kontiki token create`; only the first start needs it
    #[arg(long, requires = "join", conflicts_with = "token_file", env = "KONTIKI_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// File that holds the join token, which keeps it out of the process list
    #[arg(long, value_name = "FILE", requires = "join", env = "KONTIKI_TOKEN_FILE")]
    token_file: Option<PathBuf>,
}

impl JoinFlags {
    /// The server and the token, if `--join` is given.
    pub fn read(&self) -> Result<Option<Join>> {
        let Some(server) = self.join.clone() else { return Ok(None) };
        let token = match (&self.token, &self.token_file) {
            (Some(token), _) => Some(token.parse().context("--token")?),
            (None, Some(path)) => {
                let read = || kontiki_node::cluster::token::Token::from_file_contents(&std::fs::read(path)?);
                Some(read().with_context(|| format!("--token-file {}", path.display()))?)
            }
            (None, None) => None,
        };
        Ok(Some(Join { server, token }))
    }
}
