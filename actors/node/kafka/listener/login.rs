//! The start of a connection, until the node knows who the client is: by SASL PLAIN, by its certificate, or because nobody needs to log in.

use std::sync::Arc;

use axum::http::StatusCode;
use millpond_core::access::{AccessError, Principal, Role};
use millpond_core::class::ErrorClass;
use millpond_core::kafka::api::{
    Request, RequestHeader, write_api_versions, write_sasl_authenticate, write_sasl_handshake,
};
use millpond_core::kafka::error::{ErrorCode, Refusal};
use millpond_core::kafka::login::{MECHANISM, plain_credentials, tenant};

use super::requests::Session;
use super::{Closed, KafkaPort, PROTOCOL, Reply};
use crate::http::auth::ConnectionInfo;
use crate::http::auth::credentials::Credentials;
use crate::security::audit::AuditRequest;

pub(super) struct Login<'c> {
    port: &'c KafkaPort,
    connection: &'c ConnectionInfo,
    needs_token: bool,
    /// The version of the client's SaslHandshake, once it is accepted.
    handshake: Option<i16>,
}

/// Returns true for the requests that a client may send before it is known.
pub(super) fn handles(request: &Request) -> bool {
    matches!(request, Request::ApiVersions | Request::SaslHandshake { .. } | Request::SaslAuthenticate(_))
}

impl<'c> Login<'c> {
    pub(super) fn new(port: &'c KafkaPort, connection: &'c ConnectionInfo) -> Self {
        Self { port, connection, needs_token: port.service.authenticator().needs_token(connection).0, handshake: None }
    }

    pub(super) fn is_required(&self) -> bool {
        self.needs_token && !self.port.settings.insecure
    }

    /// After version 0 of the handshake, the credentials come in a frame without a header.
    pub(super) fn expects_bare_token(&self) -> bool {
        self.handshake == Some(0)
    }

    pub(super) async fn answer(
        &mut self,
        header: &RequestHeader,
        request: Request,
        session: &mut Option<Session>,
    ) -> Result<Reply, Closed> {
        let (error, frame) = if let Request::SaslHandshake { mechanism } = request {
            self.handshake = (mechanism == MECHANISM).then_some(header.version);
            let error = self.handshake.map_or(ErrorCode::UnsupportedSaslMechanism, |_| ErrorCode::None);
            (error, header.respond(|writer, _| write_sasl_handshake(writer, error)))
        } else if let Request::SaslAuthenticate(message) = request {
            let outcome = self.authenticate(&message).await?.map(|known| *session = Some(known));
            (
                ErrorCode::of(&outcome),
                header.respond(|writer, version| write_sasl_authenticate(writer, version, &outcome)),
            )
        } else {
            (ErrorCode::None, header.respond(write_api_versions))
        };
        self.port.kafka.metrics.answered(header.api, error);
        Ok(Reply { frame, is_last: error != ErrorCode::None })
    }

    pub(super) async fn finish_bare(&mut self, message: &[u8]) -> Result<Session, Closed> {
        self.authenticate(message).await?.map_err(|_| Closed::Quietly)
    }

    async fn authenticate(&mut self, message: &[u8]) -> Result<Result<Session, Refusal>, Closed> {
        let failed = ErrorCode::SaslAuthenticationFailed;
        if self.handshake.take().is_none() {
            return Ok(Err(ErrorCode::IllegalSaslState.because("send SaslHandshake first")));
        }
        let Some((user, password)) = plain_credentials(message) else {
            return Ok(Err(failed.because("the SASL PLAIN message is malformed")));
        };
        let identified = self.port.service.authenticator().identify(Some(password.to_owned()), self.connection).await;
        match identified.and_then(|identity| self.session(identity, user)) {
            Ok(session) => Ok(Ok(session)),
            // Clients give up after a failed login, but reconnect after a closed connection.
            Err(error) if error.class() == ErrorClass::Retry => Err(Closed::Because(error.to_string())),
            Err(error) => {
                if let Some(from) = self.connection.address {
                    let request = AuditRequest::connection(PROTOCOL, from);
                    self.port.service.audit().refused(request, StatusCode::UNAUTHORIZED.as_u16(), &error.to_string());
                }
                Ok(Err(failed.because(error)))
            }
        }
    }

    /// Identifies a client that has not used SASL. `insecure` lets anybody send records, as on other listeners, but never read them.
    pub(super) async fn without_token(&self) -> Result<Session, Closed> {
        let reject = |why: &dyn std::fmt::Display| {
            self.port.reject(self.connection.address, why);
            Closed::Quietly
        };
        let identity = if self.is_required() {
            return Err(reject(&"the client has not logged in; use SASL PLAIN with a token as the password"));
        } else if self.needs_token {
            Ok((Arc::new(Principal::with_role("anybody", Role::Write)), Credentials::default()))
        } else {
            self.port.service.authenticator().identify(None, self.connection).await
        };
        identity.and_then(|identity| self.session(identity, "")).map_err(|error| reject(&error))
    }

    fn session(
        &self,
        (principal, credentials): (Arc<Principal>, Credentials),
        user: &str,
    ) -> Result<Session, AccessError> {
        let tenant = tenant(&principal, self.port.settings.tenant.as_deref(), user)?;
        Ok(Session::new(self.port.clone(), self.connection.address, principal, credentials, tenant.into()))
    }
}
