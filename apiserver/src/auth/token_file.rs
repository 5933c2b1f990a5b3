//! The static token file of `--token-auth-file`: one line per user, `TOKEN,NAME,UID,"GROUP,GROUP"`.
//!
//! The file is read at startup, and its tokens are valid until the server is restarted without
//! them.
//! <https://kubernetes.io/docs/reference/access-authn-authz/authentication/#static-token-file>

use std::collections::HashMap;

use sha2::{Digest, Sha256};

use super::UserInfo;

/// An invalid token file.
#[derive(Debug, thiserror::Error)]
pub enum TokenFileError {
    /// The file is not valid CSV.
    #[error(transparent)]
    Malformed(#[from] csv::Error),
    /// A line has too few columns; holds the line number and column count.
    #[error("line {0} must have at least 3 columns (token, user name, user uid), found {1}")]
    Columns(u64, usize),
}

/// Users by token hash, so that tokens cannot leak through lookup timing or logs.
#[derive(Clone, Debug, Default)]
pub struct TokenFile(HashMap<[u8; 32], UserInfo>);

impl TokenFile {
    /// Parses the file. Empty tokens are ignored; for a duplicate token, the last line wins.
    pub fn parse(text: &[u8]) -> Result<Self, TokenFileError> {
        let mut users = HashMap::new();
        for record in csv::ReaderBuilder::new()
            .has_headers(false)
            .flexible(true)
            .from_reader(text)
            .into_records()
        {
            let record = record?;
            let [token, name, uid, rest @ ..] = &record.iter().collect::<Vec<_>>()[..] else {
                return Err(TokenFileError::Columns(
                    record.position().map_or(0, csv::Position::line),
                    record.len(),
                ));
            };
            let groups = rest.first().into_iter().flat_map(|groups| groups.split(','));
            if !token.is_empty() {
                let user =
                    UserInfo { uid: (*uid).to_owned(), ..UserInfo::authenticated(*name, groups) };
                users.insert(Sha256::digest(token).into(), user);
            }
        }
        Ok(Self(users))
    }

    /// Looks up the user of a token.
    #[must_use]
    pub fn user(&self, token: &str) -> Option<&UserInfo> {
        // Skip hashing if possible: most servers have no token file, and pod tokens are long.
        if self.0.is_empty() { None } else { self.0.get(&<[u8; 32]>::from(Sha256::digest(token))) }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn each_line_maps_a_token_to_a_user() {
        let file =
            TokenFile::parse(b"one,old,0\r\n\none,ann,1,\"a,b\",more\n,nobody,2\ntwo,bob,\n")
                .unwrap();
        assert_eq!(
            *file.user("one").unwrap(),
            UserInfo { uid: "1".into(), ..UserInfo::authenticated("ann", ["a", "b"]) }
        );
        assert_eq!(file.user("two").unwrap().groups, ["system:authenticated"]);
        assert_eq!((file.user(""), file.user("on")), (None, None));
        let error = TokenFile::parse(b"one,ann,1\nsecret,bob\n").unwrap_err().to_string();
        assert_eq!(
            error,
            "line 2 must have at least 3 columns (token, user name, user uid), found 2"
        );
    }
}
