//! Checks invariants of API tokens and tenant rate limits.
//!
//! Once `TOKEN_LEASE` (how long a node may trust its copy of the tokens) has passed after a token was created or revoked, every node must
//! either know of the change or refuse to authenticate tokens. A tenant must never ingest more than its rate allows, plus one burst per
//! node incarnation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use millpond_core::access::{AccessError, AccessGrant, Principal, RateLimit, Role, TenantLimits, Token, TokenHash};
use millpond_core::cluster::ClusterCommand;
use millpond_core::id::NodeId;
use millpond_core::limits::TOKEN_LEASE;
use tokio::time::{Instant, sleep};

use crate::generator::SimRng;
use crate::membership;
use crate::node::SimNode;
use crate::observe::SimulationObserver;

/// The rate-limited tenant.
const TENANT: &str = "limited";
/// Maximum virtual time between two requests of the rate-limited tenant.
const PAUSE_MS: u64 = 400;

/// The token and limit changes that the cluster has acknowledged to operators.
#[derive(Debug, Default)]
pub struct TokenAndRateLimitModel(Mutex<TokenAndRateLimitModelState>);

#[derive(Debug, Default)]
struct TokenAndRateLimitModelState {
    /// Each created token, with its revocation state and the time of the last change.
    tokens: BTreeMap<u64, (RevocationState, Instant)>,
    /// When the rate limit was acknowledged.
    limited_since: Option<Instant>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum RevocationState {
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

impl TokenAndRateLimitModel {
    fn state(&self) -> MutexGuard<'_, TokenAndRateLimitModelState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the command that creates a token.
    pub(crate) fn create(token: u64) -> ClusterCommand {
        let grant = AccessGrant { roles: [Role::Read].into(), ..AccessGrant::default() };
        ClusterCommand::CreateToken {
            hash: hash(token),
            token: Token { name: name(token), grant, created: 0, expires: None },
        }
    }

    /// Returns the command that revokes a token, or `None` if its creation has not been acknowledged.
    pub(crate) fn revoke(&self, token: u64) -> Option<ClusterCommand> {
        *self.state().tokens.get_mut(&token)? = (RevocationState::Maybe, Instant::now());
        Some(ClusterCommand::RevokeToken { name: name(token) })
    }

    /// Returns the command that sets the tenant's rate limit.
    pub(crate) fn limit(rate: u64) -> ClusterCommand {
        let limits = TenantLimits { rate_bytes: Some(rate), ..TenantLimits::default() };
        ClusterCommand::SetTenant { tenant: TENANT.to_owned(), limits: Some(limits) }
    }

    /// Records that the cluster acknowledged a command.
    pub(crate) fn record_acknowledged(&self, command: &ClusterCommand) {
        let mut known = self.state();
        let of = |name: &str| name.strip_prefix("token-").and_then(|token| token.parse().ok()).unwrap_or_default();
        if let ClusterCommand::CreateToken { token, .. } = command {
            known.tokens.insert(of(&token.name), (RevocationState::No, Instant::now()));
        } else if let ClusterCommand::RevokeToken { name } = command {
            known.tokens.insert(of(name), (RevocationState::Yes, Instant::now()));
        } else if let ClusterCommand::SetTenant { .. } = command {
            known.limited_since = Some(Instant::now());
        }
    }

    /// Returns a violation if any member's token state contradicts an acknowledged change. Only valid once all faults are healed and all
    /// members have caught up. A node that was removed while it was down never does, and [`Self::check_after_lease`] covers it.
    pub(crate) fn check_converged(&self, nodes: &[Arc<SimNode>]) -> Option<String> {
        let (known, latest) = (self.state(), membership::latest(nodes));
        let members = nodes.iter().filter(|node| membership::state(&latest, node).is_some());
        members.filter_map(|node| Some((node.id, node.up()?))).find_map(|(id, up)| {
            let cluster = up.context.state.cluster().current();
            cluster.id()?;
            known.tokens.iter().find_map(|(token, (revoked, _))| {
                contradiction(id, *token, *revoked, &cluster.access().authenticate(&hash(*token), 1))
            })
        })
    }

    /// Returns a violation if a node authenticates a token incorrectly more than `TOKEN_LEASE` after it was created or revoked. Valid at
    /// any time, even during faults.
    fn check_after_lease(&self, nodes: &[Arc<SimNode>], observed: &SimulationObserver) -> Option<String> {
        let known = self.state();
        let settled = || known.tokens.iter().filter(|(_, (_, since))| since.elapsed() >= TOKEN_LEASE);
        nodes.iter().filter_map(|node| Some((node.id, node.up()?))).find_map(|(id, up)| {
            settled().find_map(|(token, (revoked, _))| {
                let (node_state, hash) = (&up.context.state, hash(*token));
                let authenticated = node_state.freshness().identify(&hash, 1);
                let is_unaware = *revoked == RevocationState::Yes
                    && node_state.cluster().current().access().authenticate(&hash, 1).is_ok();
                if is_unaware && authenticated == Err(AccessError::StaleClusterState) {
                    observed.saw("revoked token refused by a stale node");
                }
                contradiction(id, *token, *revoked, &authenticated)
            })
        })
    }
}

fn contradiction(
    node: NodeId,
    token: u64,
    revoked: RevocationState,
    authenticated: &Result<Principal, AccessError>,
) -> Option<String> {
    match (revoked, authenticated) {
        (RevocationState::Yes, Ok(_)) => Some(format!("node {node} accepts revoked token {token}")),
        (RevocationState::No, Err(AccessError::UnknownToken)) => {
            Some(format!("node {node} does not know token {token}, although its creation was acknowledged"))
        }
        (_, _) => None,
    }
}

/// Sends as much as the rate-limited tenant is allowed to, through any node that is in contact with a majority. Checks token authentication
/// on every node between requests. Runs until cancelled.
pub(crate) async fn run_limited_tenant(
    nodes: Vec<Arc<SimNode>>,
    observed: Arc<SimulationObserver>,
    access_model: Arc<TokenAndRateLimitModel>,
    mut dice: SimRng,
) {
    let (mut admitted, mut incarnations) = (0, BTreeSet::new());
    loop {
        sleep(Duration::from_millis(dice.between(1, PAUSE_MS))).await;
        if let Some(wrong) = access_model.check_after_lease(&nodes, &observed) {
            observed.violation(format_args!("access: {wrong}"));
            return;
        }
        let Some(since) = access_model.state().limited_since else { continue };
        let Some((id, up)) = Some(dice.pick(&nodes)).and_then(|node| Some((node.id, node.up()?))) else { continue };
        let node_state = &up.context.state;
        let members = node_state.cluster().current().members().len();
        let Some(rate) = node_state.tenants().limits(TENANT).rate() else { continue };
        if 2 * node_state.peers().supported_versions().len() <= members {
            continue;
        }
        let bytes = dice.between(1, rate.burst / 2);
        incarnations.insert((id, up.context.env.boot));
        if node_state.tenants().admit(TENANT, bytes).is_err() {
            observed.saw("tenant held back");
            continue;
        }
        admitted += bytes;
        let most = max_admitted_bytes(rate, since.elapsed(), incarnations.len());
        if admitted > most {
            observed
                .violation(format_args!("limits: {admitted} bytes of a tenant were admitted, but the limit is {most}"));
            return;
        }
    }
}

/// Returns the maximum bytes that a tenant may ingest in the given time. Each node incarnation (process start) allows one more burst.
fn max_admitted_bytes(rate: RateLimit, within: Duration, incarnations: usize) -> u64 {
    let seconds = within.as_secs() + 1;
    rate.bytes * seconds + rate.burst * incarnations as u64
}
