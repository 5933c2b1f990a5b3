//! The headers of every call: user agent, bearer token and impersonation.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use http::{HeaderMap, HeaderName, HeaderValue, header};
use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::{Config, Error};

/// How long a token that was read from a file is used.
const TOKEN_REFRESH: Duration = Duration::from_secs(10);

pub(super) struct Headers {
    token_file: Option<PathBuf>,
    /// The headers, and when the token file was last read.
    current: Mutex<(HeaderMap, Instant)>,
}

impl Headers {
    pub fn new(config: &Config) -> Result<Self, Error> {
        let mut headers = HeaderMap::new();
        headers.insert(header::USER_AGENT, value("the user agent", &config.user_agent)?);
        let token =
            match config.token_file.as_ref().map(|path| (path, std::fs::read_to_string(path))) {
                Some((_, Ok(token))) => token,
                Some((path, Err(error))) if config.token.is_empty() => {
                    return Err(Error::Configuration(format!(
                        "token file {}: {error}",
                        path.display()
                    )));
                }
                _ => config.token.clone(),
            };
        set_token(&mut headers, &token)?;

        let other = &config.impersonation;
        let mut pairs = vec![("user".to_owned(), &other.user), ("uid".to_owned(), &other.uid)];
        pairs.extend(other.groups.iter().map(|group| ("group".to_owned(), group)));
        pairs.extend(other.extra.iter().map(|(key, text)| {
            (format!("extra-{}", utf8_percent_encode(key, NON_ALPHANUMERIC)), text)
        }));
        for (suffix, text) in pairs.into_iter().filter(|(_, text)| !text.is_empty()) {
            if other.user.is_empty() {
                return Err(Error::Configuration(
                    "impersonating a UID, groups or extra attributes requires a user".to_owned(),
                ));
            }
            let name = HeaderName::try_from(format!("impersonate-{suffix}"));
            let name = name
                .map_err(|error| Error::Configuration(format!("impersonate-{suffix}: {error}")))?;
            headers.append(name, value("the impersonated identity", text)?);
        }
        Ok(Self {
            token_file: config.token_file.clone(),
            current: Mutex::new((headers, Instant::now())),
        })
    }

    /// Returns the headers for one call. Keeps the previous token if the token file has become
    /// unreadable.
    pub async fn get(&self) -> Result<HeaderMap, Error> {
        if let Some(path) =
            self.token_file.as_ref().filter(|_| self.current.lock().1.elapsed() > TOKEN_REFRESH)
        {
            let token = tokio::fs::read_to_string(path).await.unwrap_or_default();
            let mut current = self.current.lock();
            set_token(&mut current.0, &token)?;
            current.1 = Instant::now();
        }
        Ok(self.current.lock().0.clone())
    }
}

pub(super) fn set_token(headers: &mut HeaderMap, token: &str) -> Result<(), Error> {
    let token = token.trim();
    if !token.is_empty() {
        let mut authorization = value("the token", &format!("Bearer {token}"))?;
        authorization.set_sensitive(true);
        headers.insert(header::AUTHORIZATION, authorization);
    }
    Ok(())
}

fn value(what: &str, text: &str) -> Result<HeaderValue, Error> {
    HeaderValue::from_str(text)
        .map_err(|_| Error::Configuration(format!("{what} contains a control character")))
}
