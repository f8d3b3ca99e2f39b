//! Bounds of the HTTP listener: what a request's head and its connection may take.

use std::time::Duration;

use super::{KIB, MIB};

/// A request's header section.
pub const HEADER_BYTES_MAX: usize = 64 * KIB;
/// A request's URI.
pub const URI_BYTES_MAX: usize = 32 * KIB;
/// Time for a client to finish its headers.
pub const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Time in which a body must make progress.
pub const BODY_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for a whole body; a client slower than that keeps room from others.
pub const BODY_TIMEOUT: Duration = Duration::from_secs(120);
/// Of a body that is refused unread, what is still taken from the socket, so that the client gets to read the answer.
pub const BODY_DRAIN_BYTES_MAX: usize = 64 * MIB;
/// How long that is done.
pub const BODY_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// What a client is asked to wait, in `Retry-After`, before it sends a refused request again.
pub const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Connections that one node's HTTP listener serves at once.
pub const CONNECTIONS_MAX: usize = 4_096;
/// Of these, one in so many is kept for operators: for health checks, metrics and commands.
pub const OPERATORS_SHARE: usize = 8;
/// More are not kept: a few dozen probes and people are many.
pub const OPERATORS_MAX: usize = 64;
/// Connections that wait for a place of the operators; more wait in the listen queue.
pub const CONNECTIONS_WAITING_MAX: usize = 256;
/// How long one waits: who is served there is done within a few milliseconds.
pub const PLACE_WAIT: Duration = Duration::from_millis(20);
/// How long one waits for whom a silent client was asked to leave. It leaves at once, but a busy node may take a while to tell it.
pub const PLACE_GIVEN_WAIT: Duration = Duration::from_secs(1);
/// How often the log says that places ran out.
pub const CROWDED_LOG_EVERY: Duration = Duration::from_secs(10);
/// Connections that the system holds until the node accepts them: as many as may come at once after a restart. Past it a client
/// waits a second and more to be heard. The system has a bound of its own, `net.core.somaxconn`.
pub const LISTEN_QUEUE: u32 = 4_096;
/// Of the files and sockets that the system allows a node, so many quarters may be connections; the others are for its data.
pub const CONNECTIONS_QUARTERS: usize = 3;
/// One in so many may be a connection that waits.
pub const CONNECTIONS_WAITING_SHARE: usize = 16;
/// One in so many may be a segment that is open to be read, as long as there are more of them than this.
pub const SEGMENTS_OPEN_SHARE: usize = 8;
/// Segments that are open to be read.
pub const SEGMENTS_OPEN_MAX: usize = 4_096;
/// How long a connection without a request is kept: load balancers keep theirs for minutes.
pub const KEEP_ALIVE: Duration = Duration::from_secs(900);
/// How long a browser remembers that a page may send records: what an operator changes counts after that.
pub const PERMISSION_LIFE: Duration = Duration::from_secs(600);
/// How long a listener that stops waits for the requests at hand.
pub const CLOSE_WAIT: Duration = Duration::from_secs(4);
/// The wait after a connection could not be accepted.
pub const ACCEPT_RETRY: Duration = Duration::from_millis(50);
/// Requests that one connection of HTTP/2 asks at a time.
pub const STREAMS_PER_CONNECTION_MAX: u32 = 128;
/// How often the files of certificates are read, to find out whether they have changed.
pub const CERTIFICATES_LOOK: Duration = Duration::from_secs(5);
/// How long before it expires a certificate is announced.
pub const CERTIFICATE_WARNING: Duration = Duration::from_secs(30 * 86_400);
/// How often that is said again.
pub const CERTIFICATE_SAID_EVERY: Duration = Duration::from_secs(86_400);
/// How long a failed login waits for its answer.
pub const LOGIN_FAILED_WAIT: Duration = Duration::from_millis(500);
/// Failed logins that wait so; more are answered at once.
pub const LOGINS_WAITING_MAX: usize = 256;
/// How often the records of the audit are sent.
pub const AUDIT_EVERY: Duration = Duration::from_secs(1);
/// What the audit holds until it is sent.
pub const AUDIT_WAITING_MAX: usize = 4_096;
/// Bytes of a method, or of a name in a path, that the audit log keeps. Credentials are longer.
pub const AUDIT_NAME_BYTES_MAX: usize = 24;
/// Letters of a path in a record of the audit.
pub const AUDIT_PATH_MAX: usize = 512;
/// Time for another node to show its tree of actors.
pub const TREE_DEADLINE: Duration = Duration::from_secs(2);
/// Issuers of signed tokens.
pub const ISSUERS_MAX: usize = 16;
/// Signed tokens that are known without being judged again.
pub const SIGNED_TOKENS_KNOWN: usize = 1_024;
/// How often the keys of issuers are read.
pub const ISSUER_READ_EVERY: Duration = Duration::from_secs(600);
/// The least time between two readings, however many tokens come whose keys are not known.
pub const ISSUER_READ_AGAIN: Duration = Duration::from_secs(10);
/// Time for an issuer to answer.
pub const ISSUER_DEADLINE: Duration = Duration::from_secs(10);
/// The longest answer of an issuer.
pub const ISSUER_ANSWER_BYTES_MAX: usize = MIB;
/// Sign-ins for which a node asks an issuer at a time. Everybody may begin one.
pub const SIGN_INS_MAX: usize = 8;
/// The body of a sign-in. Codes and refresh tokens of some issuers have several KiB.
pub const SIGN_IN_BYTES_MAX: usize = 32 * KIB;
/// How long a node accepts tokens after its cluster state was last known to be current. This bounds how long a node that is cut off
/// accepts a revoked token. It outlasts several elections, so a failover refuses no request.
pub const TOKEN_LEASE: Duration = Duration::from_secs(10);
/// How often a node confirms that its cluster state is current. Each time costs one call to the leader of the metadata group.
pub const STATE_CONFIRM_EVERY: Duration = Duration::from_secs(1);
/// Time for one confirmation. Several attempts fit into the lease.
pub const STATE_CONFIRM_DEADLINE: Duration = Duration::from_secs(2);
/// How long a request waits for its node to catch up before it gets 503: long enough for a failed confirmation and the next one.
pub const CATCH_UP_WAIT: Duration = Duration::from_secs(3);
/// How often an open request or WebSocket is checked for a token that has expired or was revoked.
pub const PASS_CHECK_EVERY: Duration = Duration::from_millis(500);
/// A message from the reader of a WebSocket, who has nothing to say.
pub const SOCKET_MESSAGE_BYTES_MAX: usize = 4 * KIB;
/// An answer is compressed from this size on. A smaller one fits one packet as it is.
pub const COMPRESSED_FROM_BYTES: u16 = 1_024;
