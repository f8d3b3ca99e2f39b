//! The Fluent forward handshake. Both sides prove that they know a shared key without sending it.

use std::{fmt, io};

use aws_lc_rs::{constant_time, digest, rand};
use millpond_core::limits;
use millpond_core::protocol::forward::{FluentHandshakePing, helo, pong};
use millpond_core::protocol::{MessageFramer, MessageFraming};
use millpond_core::text::hex;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};

use super::stream::write_and_flush;

/// The host name that a node reports in the Fluent handshake. Fluentd rejects a server with the same host name as its own.
const HOST: &str = "millpond";

/// The secret that Fluent forward clients authenticate with. Its `Debug` output hides the value.
#[derive(Clone)]
pub(crate) struct FluentSharedKey(String);

impl fmt::Debug for FluentSharedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SharedKey")
    }
}

impl FluentSharedKey {
    pub(crate) fn read(file: &str) -> io::Result<Self> {
        crate::security::secrets::read(file).map(Self)
    }

    /// Performs the server side of the handshake. Fails if the client does not know the key.
    pub(crate) async fn handshake(&self, stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> io::Result<()> {
        let mut nonce = [0; 16];
        rand::fill(&mut nonce).map_err(io::Error::other)?;
        let nonce = hex(&nonce);
        write_and_flush(stream, &helo(&nonce)).await?;
        // Read byte by byte, so that no data after the PING is consumed.
        let (mut framer, mut message) = (MessageFramer::new(MessageFraming::Forward), Vec::new());
        while message.len() < limits::HANDSHAKE_BYTES_MAX && framer.next(&message).map_err(io::Error::other)?.is_none()
        {
            message.push(stream.read_u8().await?);
        }
        let ping = FluentHandshakePing::read(&message.into())
            .ok_or_else(|| io::Error::other("the client sent no PING: configure it with the shared key"))?;
        let proof = |host: &[u8]| {
            hex(digest::digest(&digest::SHA512, &[&ping.salt, host, nonce.as_bytes(), self.0.as_bytes()].concat())
                .as_ref())
        };
        if constant_time::verify_slices_are_equal(proof(&ping.host).as_bytes(), &ping.digest).is_ok() {
            return write_and_flush(stream, &pong(HOST, Ok(&proof(HOST.as_bytes())))).await;
        }
        let why = "the shared key is wrong";
        tokio::time::sleep(limits::LOGIN_FAILED_WAIT).await;
        write_and_flush(stream, &pong(HOST, Err(why))).await?;
        Err(io::Error::other(why))
    }
}
