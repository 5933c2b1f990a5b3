//! The static token file of `--token-auth-file`: one line per user, `TOKEN,NAME,UID,"GROUP,GROUP"`.
//!
//! The file is read at startup, and its tokens are valid until the server is restarted without them.
//! <https://kubernetes.io/docs/reference/access-authn-authz/authentication/#static-token-file>

use std::collections::HashMap;

use sha2::{Digest, Sha256};

use super::UserInfo;

/// Why a file names no users.
#[derive(Debug, thiserror::Error)]
pub enum TokenFileError {
    /// It is no CSV.
    #[error(transparent)]
    Malformed(#[from] csv::Error),
    /// A line lacks something: which one, and how many columns it has.
    #[error("line {0} must have at least 3 columns (token, user name, user uid), found {1}")]
    Columns(u64, usize),
}

/// The users, by hashes of their tokens: how long a look takes says nothing of a token, and none can get into a log.
#[derive(Clone, Debug, Default)]
pub struct TokenFile(HashMap<[u8; 32], UserInfo>);

impl TokenFile {
    /// Reads a file's text. An empty token is nobody's; one that stands twice is that of its last line.
    ///
    /// # Errors
    /// See [`TokenFileError`].
    pub fn parse(text: &[u8]) -> Result<Self, TokenFileError> {
        let mut users = HashMap::new();
        for record in csv::ReaderBuilder::new().has_headers(false).flexible(true).from_reader(text).into_records() {
            let record = record?;
            let [token, name, uid, more @ ..] = &record.iter().collect::<Vec<_>>()[..] else {
                return Err(TokenFileError::Columns(record.position().map_or(0, csv::Position::line), record.len()));
            };
            let groups = more.first().into_iter().flat_map(|groups| groups.split(','));
            if !token.is_empty() {
                let user = UserInfo { uid: (*uid).to_owned(), ..UserInfo::authenticated(*name, groups) };
                users.insert(Sha256::digest(token).into(), user);
            }
        }
        Ok(Self(users))
    }

    /// Whose token it is.
    #[must_use]
    pub fn user(&self, token: &str) -> Option<&UserInfo> {
        // Most servers have no such file, and tokens of pods are long.
        if self.0.is_empty() { None } else { self.0.get(&<[u8; 32]>::from(Sha256::digest(token))) }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn each_line_names_a_user() {
        let file = TokenFile::parse(b"one,old,0\r\n\none,ann,1,\"a,b\",more\n,nobody,2\ntwo,bob,\n").unwrap();
        assert_eq!(*file.user("one").unwrap(), UserInfo { uid: "1".into(), ..UserInfo::authenticated("ann", ["a", "b"]) });
        assert_eq!(file.user("two").unwrap().groups, ["system:authenticated"]);
        assert_eq!((file.user(""), file.user("on")), (None, None));
        let mistake = TokenFile::parse(b"one,ann,1\nsecret,bob\n").unwrap_err().to_string();
        assert_eq!(mistake, "line 2 must have at least 3 columns (token, user name, user uid), found 2");
    }
}
