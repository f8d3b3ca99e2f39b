//! Measures the cost of authenticating a token, which every request pays if authentication is enabled.

use std::hint::black_box;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Args as ClapArgs;
use millpond_actors::runtime::host::system::now;
use millpond_actors::security::secrets;
use millpond_core::access::{AccessGrant, Role, Token, TokensAndTenantLimits};

use super::BenchReport;

/// Target time to verify one token, in microseconds.
const CHECK_MICROS_MAX: f64 = 5.0;
/// Token verifications per timed pass. The fastest of `PASSES` passes is reported.
const CHECKS: usize = 100_000;
const PASSES: usize = 5;

#[derive(ClapArgs, Debug)]
pub(super) struct Args {
    /// Number of issued tokens
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..))]
    tokens: u32,
    /// Print the results as JSON
    #[arg(long)]
    pub(super) json: bool,
}

pub(super) fn run(args: &Args) -> Result<BenchReport> {
    let tokens: Vec<String> = (0..args.tokens).map(|_| secrets::token()).collect::<Result<_, _>>()?;
    let grant = AccessGrant {
        roles: [Role::Write, Role::Read].into(),
        tenants: ["acme".to_owned()].into(),
        matchers: Vec::new(),
    };
    let token = |at: usize| Token { name: format!("token-{at}"), grant: grant.clone(), created: now(), expires: None };
    let access: TokensAndTenantLimits =
        tokens.iter().enumerate().map(|(at, secret)| (secrets::hash(secret), token(at))).collect();
    let is_known = |secret: &String| access.authenticate(&secrets::hash(secret), now()).is_ok();
    ensure!(tokens.iter().all(is_known), "an issued token was not recognized");

    let mut report = BenchReport::new(
        "Token verification: 1 core",
        format!("{} tokens, each with two roles and one tenant", args.tokens),
    );
    let hashed = quickest(&tokens, |secret| {
        black_box(secrets::hash(secret));
    });
    let checked = quickest(&tokens, |secret| {
        black_box(is_known(secret));
    });
    report.figure("baseline: time to hash a token with SHA-256", hashed, "us");
    report.figure_over("time to verify a token", checked, "us", hashed).at_most(CHECK_MICROS_MAX);
    Ok(report)
}

/// Returns the microseconds per call in the fastest pass.
fn quickest(tokens: &[String], work: impl Fn(&String)) -> f64 {
    let pass = |_| {
        let began = Instant::now();
        tokens.iter().cycle().take(CHECKS).for_each(&work);
        began.elapsed()
    };
    (0..PASSES).map(pass).min().unwrap_or(Duration::ZERO).as_secs_f64() * 1e6 / CHECKS as f64
}
