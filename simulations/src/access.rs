//! Checks token and rate limit invariants.
//!
//! Once the token lease has passed after a token was created or revoked, every node must either know of the change or refuse to
//! authenticate tokens. A tenant must never ingest more than its rate allows, plus one burst per node incarnation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use millpond::access::{AccessError, Grant, Identity, Rate, Role, TenantLimits, Token, TokenHash};
use millpond::cluster::Command;
use millpond::id::NodeId;
use millpond::limits::TOKEN_LEASE;
use tokio::time::{Instant, sleep};

use crate::draw::Dice;
use crate::node::Node;
use crate::observe::Observed;

/// The rate-limited tenant.
const TENANT: &str = "limited";
/// Maximum virtual time between two requests of that tenant.
const PAUSE_MS: u64 = 400;

/// The token and limit changes that the cluster has acknowledged to operators.
#[derive(Debug, Default)]
pub struct Told(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    /// Each created token, with its revocation state and the time of the last change.
    made: BTreeMap<u64, (Revoked, Instant)>,
    /// When the rate limit was acknowledged.
    limited: Option<Instant>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Revoked {
    #[default]
    No,
    Maybe,
    Yes,
}

fn hash(token: u64) -> TokenHash {
    let mut hash = [0; 32];
    hash[..8].copy_from_slice(&token.to_le_bytes());
    TokenHash(hash)
}

fn name(token: u64) -> String {
    format!("token-{token}")
}

impl Told {
    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the command that creates a token.
    pub(crate) fn create(token: u64) -> Command {
        let grant = Grant { roles: [Role::Read].into(), ..Grant::default() };
        Command::CreateToken { hash: hash(token), token: Token { name: name(token), grant, created: 0, expires: None } }
    }

    /// Returns the command that revokes a token, or `None` if its creation has not been acknowledged.
    pub(crate) fn revoke(&self, token: u64) -> Option<Command> {
        *self.known().made.get_mut(&token)? = (Revoked::Maybe, Instant::now());
        Some(Command::RevokeToken { name: name(token) })
    }

    /// Returns the command that sets the tenant's rate limit.
    pub(crate) fn limit(rate: u64) -> Command {
        let limits = TenantLimits { rate_bytes: Some(rate), ..TenantLimits::default() };
        Command::SetTenant { tenant: TENANT.to_owned(), limits: Some(limits) }
    }

    /// Records that the cluster acknowledged a command.
    pub(crate) fn done(&self, command: &Command) {
        let mut known = self.known();
        let of = |name: &str| name.strip_prefix("token-").and_then(|token| token.parse().ok()).unwrap_or_default();
        if let Command::CreateToken { token, .. } = command {
            known.made.insert(of(&token.name), (Revoked::No, Instant::now()));
        } else if let Command::RevokeToken { name } = command {
            known.made.insert(of(name), (Revoked::Yes, Instant::now()));
        } else if let Command::SetTenant { .. } = command {
            known.limited = Some(Instant::now());
        }
    }

    /// Returns a violation if any node's token state contradicts an acknowledged change. Only valid after convergence.
    pub(crate) fn wrong(&self, nodes: &[Arc<Node>]) -> Option<String> {
        let known = self.known();
        nodes.iter().filter_map(|node| Some((node.id, node.up()?))).find_map(|(id, up)| {
            let cluster = up.site.board.cluster().borrow().clone();
            cluster.identity()?;
            known.made.iter().find_map(|(token, (revoked, _))| {
                contradiction(id, *token, *revoked, &cluster.access().identify(&hash(*token), 1))
            })
        })
    }

    /// Returns a violation if a node authenticates a token incorrectly after the lease has passed. Valid at any time, even during faults.
    fn wrong_past_lease(&self, nodes: &[Arc<Node>], observed: &Observed) -> Option<String> {
        let known = self.known();
        let settled = || known.made.iter().filter(|(_, (_, since))| since.elapsed() >= TOKEN_LEASE);
        nodes.iter().filter_map(|node| Some((node.id, node.up()?))).find_map(|(id, up)| {
            settled().find_map(|(token, (revoked, _))| {
                let (board, hash) = (&up.site.board, hash(*token));
                let judged = board.identify(&hash, 1);
                let is_unaware =
                    *revoked == Revoked::Yes && board.cluster().borrow().access().identify(&hash, 1).is_ok();
                if is_unaware && judged == Err(AccessError::Stale) {
                    observed.saw("revoked token refused by a stale node");
                }
                contradiction(id, *token, *revoked, &judged)
            })
        })
    }
}

fn contradiction(node: NodeId, token: u64, revoked: Revoked, judged: &Result<Identity, AccessError>) -> Option<String> {
    match (revoked, judged) {
        (Revoked::Yes, Ok(_)) => Some(format!("node {node} accepts revoked token {token}")),
        (Revoked::No, Err(AccessError::Unknown)) => {
            Some(format!("node {node} does not know token {token}, although its creation was acknowledged"))
        }
        (_, _) => None,
    }
}

/// Sends as much as the rate-limited tenant is allowed to, through any node that is in contact with a majority. Checks token authentication
/// on every node between requests. Runs until cancelled.
pub(crate) async fn press(nodes: Vec<Arc<Node>>, observed: Arc<Observed>, told: Arc<Told>, mut dice: Dice) {
    let (mut let_in, mut lives) = (0, BTreeSet::new());
    loop {
        sleep(Duration::from_millis(dice.between(1, PAUSE_MS))).await;
        if let Some(wrong) = told.wrong_past_lease(&nodes, &observed) {
            observed.violation(format_args!("access: {wrong}"));
            return;
        }
        let Some(since) = told.known().limited else { continue };
        let Some((id, up)) = Some(dice.pick(&nodes)).and_then(|node| Some((node.id, node.up()?))) else { continue };
        let board = &up.site.board;
        let members = board.cluster().borrow().members().len();
        let Some(rate) = board.limits_of(TENANT).rate() else { continue };
        if 2 * board.levels().len() <= members {
            continue;
        }
        let bytes = dice.between(1, rate.burst / 2);
        lives.insert((id, up.site.env.boot));
        if board.sends(TENANT, bytes).is_err() {
            observed.saw("tenant held back");
            continue;
        }
        let_in += bytes;
        let most = allowed(rate, since.elapsed(), lives.len());
        if let_in > most {
            observed
                .violation(format_args!("limits: {let_in} bytes of a tenant were admitted, but the limit is {most}"));
            return;
        }
    }
}

/// Returns the maximum bytes that a tenant may ingest in the given time, across the given number of node incarnations.
fn allowed(rate: Rate, within: Duration, lives: usize) -> u64 {
    let seconds = within.as_secs() + 1;
    rate.bytes * seconds + rate.burst * lives as u64
}
