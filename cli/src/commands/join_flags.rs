//! `--join` and its token, which `kontiki agent` and `kontiki server` share.

use std::{io::ErrorKind, path::PathBuf, sync::Arc};

use anyhow::{Context, Result};
use kontiki_cluster::{
    join_client::{JoinConfig, MissingToken, ServerUrl},
    token::Token,
};

#[derive(clap::Args)]
#[group(skip)]
pub struct JoinFlags {
    /// Join the cluster of the server at https://HOST:PORT
    #[arg(long, value_name = "URL", env = "KONTIKI_JOIN")]
    join: Option<ServerUrl>,
    /// Join token from `kontiki token create`; only the first start needs it
    #[arg(
        long,
        requires = "join",
        conflicts_with = "token_file",
        env = "KONTIKI_TOKEN",
        hide_env_values = true
    )]
    token: Option<String>,
    /// File that holds the join token, which keeps it out of the process list
    #[arg(long, value_name = "FILE", requires = "join", env = "KONTIKI_TOKEN_FILE")]
    pub token_file: Option<PathBuf>,
}

impl JoinFlags {
    /// Returns the server URL and the token, or `None` without `--join`.
    pub fn read(&self) -> Result<Option<JoinConfig>> {
        let Some(server) = self.join.clone() else { return Ok(None) };
        let token = match (&self.token, &self.token_file) {
            (Some(token), _) => Ok(token.parse().context("--token")?),
            (None, Some(path)) => {
                let flag = format!("--token-file {}", path.display());
                match std::fs::read(path) {
                    // A machine that has already joined does not need the token file.
                    Err(error) if error.kind() == ErrorKind::NotFound => {
                        Err(MissingToken::FileNotFound {
                            path: path.clone(),
                            error: Arc::new(error),
                        })
                    }
                    contents => Ok(contents
                        .map_err(Into::into)
                        .and_then(|text| Token::from_file_contents(&text))
                        .context(flag)?),
                }
            }
            (None, None) => Err(MissingToken::NotSpecified),
        };
        Ok(Some(JoinConfig { server, token }))
    }
}
