//! One connection of syslog, GELF or Fluent forward, from its first message to its end. It does not know sockets or who may send.

use futures_util::FutureExt as _;
use millpond::limits;
use millpond::protocol::ProtocolError;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

use super::http::intake::Refused;
use super::inbox::{Batch, Inbox};
use super::relay::{Relay, Resent};

/// Stores what comes until the sender ends or `closing` does. What was read by then is stored too.
///
/// # Errors
/// Why the connection is closed before that.
pub async fn serve(
    relay: &Relay,
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    closing: impl Future<Output = ()>,
) -> Result<(), Refused> {
    let (mut inbox, mut piece, mut closing) =
        (relay.inbox(), vec![0; limits::STREAM_READ_BYTES], std::pin::pin!(closing));
    loop {
        // What is there already joins the batch. Before any wait the batch is stored.
        let mut read = stream.read(&mut piece).now_or_never();
        deliver(relay, &mut inbox, &mut stream, read.is_none()).await?;
        if read.is_none() {
            piece.truncate(limits::STREAM_READ_BYTES);
            piece.shrink_to_fit();
            read = tokio::select! {
                biased;
                read = stream.read(&mut piece) => Some(read),
                () = &mut closing => None,
                () = sleep(limits::BODY_IDLE_TIMEOUT), if inbox.len() as u64 >= limits::BODY_STALLED_BYTES_MAX => None,
            };
        }
        // Many senders end without the goodbye of TLS, so an error is an end like any other.
        let Some(Ok(bytes @ 1..)) = read else { break };
        inbox.feed(&piece[..bytes]).await.map_err(|error| relay.unreadable(error))?;
        if bytes == piece.len() {
            piece.resize(limits::STREAM_BUSY_READ_BYTES, 0);
        }
    }
    deliver(relay, &mut inbox, &mut stream, true).await?;
    match inbox.rest() {
        Some(rest) => relay.store(rest, Resent::Never).await.map(drop),
        None => Ok(()),
    }
}

async fn deliver(
    relay: &Relay,
    inbox: &mut Inbox,
    stream: &mut (impl AsyncWrite + Unpin),
    flush: bool,
) -> Result<(), Refused> {
    while let Some(Batch { body, ack }) = inbox.batch(flush).map_err(|error| relay.unreadable(error))? {
        let Some(ack) = ack else {
            // It was counted and logged. To close the connection would lose what follows it as well.
            drop(relay.store(body, Resent::Never).await);
            continue;
        };
        relay.store(body, Resent::BySender).await?;
        // A sender that has left sends the chunk again.
        if timeout(limits::BODY_IDLE_TIMEOUT, say(stream, &ack)).await.is_err() {
            let what = "its sender reads no acknowledgement".to_owned();
            return Err(relay.unreadable(ProtocolError::Damaged { encoding: "Fluent forward", what }));
        }
    }
    Ok(())
}

pub(super) async fn say(stream: &mut (impl AsyncWrite + Unpin), words: &[u8]) -> std::io::Result<()> {
    stream.write_all(words).await?;
    stream.flush().await
}
