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
const TOKEN_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Headers {
    token_file: Option<PathBuf>,
    cached: Mutex<CachedHeaders>,
}

struct CachedHeaders {
    headers: HeaderMap,
    token_read_at: Instant,
}

impl Headers {
    pub fn new(config: &Config) -> Result<Self, Error> {
        let mut headers = HeaderMap::new();
        headers.insert(header::USER_AGENT, header_value("the user agent", &config.user_agent)?);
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

        let impersonation = &config.impersonation;
        let mut pairs =
            vec![("user".to_owned(), &impersonation.user), ("uid".to_owned(), &impersonation.uid)];
        pairs.extend(impersonation.groups.iter().map(|group| ("group".to_owned(), group)));
        pairs.extend(impersonation.extra.iter().map(|(key, text)| {
            (format!("extra-{}", utf8_percent_encode(key, NON_ALPHANUMERIC)), text)
        }));
        for (suffix, text) in pairs.into_iter().filter(|(_, text)| !text.is_empty()) {
            if impersonation.user.is_empty() {
                return Err(Error::Configuration(
                    "impersonating a UID, groups or extra attributes requires a user".to_owned(),
                ));
            }
            let name = HeaderName::try_from(format!("impersonate-{suffix}"));
            let name = name
                .map_err(|error| Error::Configuration(format!("impersonate-{suffix}: {error}")))?;
            headers.append(name, header_value("the impersonated identity", text)?);
        }
        Ok(Self {
            token_file: config.token_file.clone(),
            cached: Mutex::new(CachedHeaders { headers, token_read_at: Instant::now() }),
        })
    }

    /// Returns the headers for one call. Keeps the previous token if the token file has become
    /// unreadable.
    pub async fn get(&self) -> Result<HeaderMap, Error> {
        if let Some(path) = self
            .token_file
            .as_ref()
            .filter(|_| self.cached.lock().token_read_at.elapsed() > TOKEN_REFRESH_INTERVAL)
        {
            let token = tokio::fs::read_to_string(path).await.unwrap_or_default();
            let mut cached = self.cached.lock();
            set_token(&mut cached.headers, &token)?;
            cached.token_read_at = Instant::now();
        }
        Ok(self.cached.lock().headers.clone())
    }
}

pub(super) fn set_token(headers: &mut HeaderMap, token: &str) -> Result<(), Error> {
    let token = token.trim();
    if !token.is_empty() {
        let mut authorization = header_value("the token", &format!("Bearer {token}"))?;
        authorization.set_sensitive(true);
        headers.insert(header::AUTHORIZATION, authorization);
    }
    Ok(())
}

fn header_value(description: &str, text: &str) -> Result<HeaderValue, Error> {
    HeaderValue::from_str(text)
        .map_err(|_| Error::Configuration(format!("{description} contains a control character")))
}
