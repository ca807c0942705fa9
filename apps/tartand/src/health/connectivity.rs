//! `tartan check connectivity`: probes every path to the peers at once, on the thread that was asked.

use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::CheckRow;
use tartan_decide::{Scope, World, query};
use tartan_kernel::EchoSockets;
use tartan_model::NodeName;
use tartan_probe::{CheckResult, ConnectivityCheck, EchoKind, Moment, ProbeTarget, Reply, decode};

use crate::health::{millis, send};
use crate::node::random_u64;
use crate::reply::failure;

/// How long a check may take: less than its client waits.
const PATIENCE: Duration = Duration::from_secs(20);

/// The paths to these peers, or to all.
pub(crate) fn targets(world: &World, peers: &[NodeName]) -> Result<Vec<(NodeName, ProbeTarget)>, Failure> {
    let is_known = |name: &&NodeName| world.peers.iter().any(|peer| peer.name == **name);
    if let Some(unknown) = peers.iter().find(|name| !is_known(name)) {
        let message = format!("there is no other node {unknown}; see those there are: tartan nodes");
        return Err(failure(FailureCode::NotFound, message));
    }
    let mut targets = Vec::new();
    for peer in world.peers.iter().filter(|peer| peers.is_empty() || peers.contains(&peer.name)) {
        let decision = world.decide(&Scope::Peer(peer.id));
        targets.extend(
            query::probe_targets(world, peer, &decision).into_iter().map(|it| (peer.name.clone(), it)),
        );
    }
    Ok(targets)
}

/// Probes these paths, and waits for the answers.
pub(crate) fn check(targets: Vec<(NodeName, ProbeTarget)>) -> Result<Vec<CheckRow>, Failure> {
    let id = u16::try_from(random_u64() & 0xffff).unwrap_or(0);
    let sockets = EchoSockets::open(id).map_err(|error| {
        failure(FailureCode::Kernel, format!("cannot probe: {error}; tartand needs CAP_NET_RAW"))
    })?;
    let mut check = ConnectivityCheck::new(targets);
    let start = Instant::now();
    while !check.is_done() && start.elapsed() < PATIENCE {
        for probe in check.tick(start.elapsed(), &mut random_u64) {
            // One that cannot be sent gets no answer.
            let _ = send(&sockets, &probe, id);
        }
        wait_for_answers(&mut check, &sockets, start);
    }
    Ok(check.into_rows().into_iter().map(row).collect())
}

/// Takes answers until the next probes are due.
fn wait_for_answers(check: &mut ConnectivityCheck<NodeName>, sockets: &EchoSockets, start: Instant) {
    let due = check.due(start.elapsed());
    loop {
        let left = due.saturating_sub(start.elapsed());
        if left.is_zero() || check.is_done() {
            return;
        }
        let mut fds: Vec<PollFd<'_>> = sockets.fds().map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        // An interrupted wait looks once too often, which is harmless.
        let _ = poll(&mut fds, PollTimeout::try_from(left.as_millis() + 1).unwrap_or(PollTimeout::MAX));
        let now: Moment = start.elapsed();
        for (family, heard) in sockets.replies() {
            if let Some(echo) = decode(family, &heard.message).filter(|echo| echo.kind == EchoKind::Reply) {
                check.answered(Reply { from: heard.from, nonce: echo.nonce }, now);
            }
        }
    }
}

fn row(found: CheckResult<NodeName>) -> CheckRow {
    let CheckResult { whose, target, small, full, asked } = found;
    let mtu = target.full;
    let reason = match (small, full) {
        (Some(_), Some(_)) => None,
        (Some(_), None) => Some(format!("large packets are lost: {mtu} bytes get no answer, small ones do")),
        (None, Some(_)) => Some("small packets are lost, large ones get an answer".into()),
        (None, None) if asked => Some("no answer".into()),
        (None, None) => Some("not asked: there are too many; name some".into()),
    };
    CheckRow {
        node: whose,
        network: target.network,
        path: target.path,
        local: target.local,
        remote: target.remote,
        mtu,
        small_ms: small.map(millis),
        full_ms: full.map(millis),
        ok: reason.is_none(),
        reason,
    }
}
