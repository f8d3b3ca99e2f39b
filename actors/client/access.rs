//! Gives each attempt an HTTP client with the current token.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use crate::error::Error;
use crate::http;
use crate::limits::TOKEN_REREAD_INTERVAL;

#[derive(Debug)]
pub(crate) struct Access {
    token_file: Option<PathBuf>,
    /// The client, and when its token was read.
    current: Mutex<(http::Client, Instant)>,
}

impl Access {
    /// `transport` already has the token, if there is one.
    pub(crate) fn new(transport: http::Client, token_file: Option<PathBuf>) -> Self {
        Self { token_file, current: Mutex::new((transport, Instant::now())) }
    }

    /// Returns a copy that shares no connections with this one.
    #[cfg(feature = "tracing")]
    pub(crate) fn detached(&self) -> Self {
        Self::new(self.transport().with_own_pool(), self.token_file.clone())
    }

    pub(crate) fn transport(&self) -> http::Client {
        if self.current().1.elapsed() >= TOKEN_REREAD_INTERVAL {
            self.reread();
        }
        self.current().0.clone()
    }

    /// Returns true if there is now another token than the one with which `refused` failed.
    pub(crate) fn has_new_token(&self, refused: &http::Client) -> bool {
        self.reread();
        self.current().0.credentials.headers != refused.credentials.headers
    }

    /// Keeps the old token if the file is missing or empty, as it may be while it is replaced.
    fn reread(&self) {
        let token = self.token_file.as_deref().and_then(|path| read_token(path).ok());
        let (transport, read_at) = &mut *self.current();
        *read_at = Instant::now();
        if let Some(credentials) = token.and_then(|token| transport.credentials.clone().token(&token).ok()) {
            transport.credentials = credentials;
        }
    }

    fn current(&self) -> MutexGuard<'_, (http::Client, Instant)> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) fn read_token(path: &Path) -> Result<String, Error> {
    let text = fs::read_to_string(path)
        .map_err(|error| Error::Invalid(format!("cannot read the token file {}: {error}", path.display())))?;
    match text.trim() {
        "" => Err(Error::Invalid(format!("the token file {} is empty", path.display()))),
        token => Ok(token.to_owned()),
    }
}
