//! `tartan check connectivity`: probes all paths to the peers in parallel, in the request's thread.

use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::CheckRow;
use tartan_decide::{Scope, World, query};
use tartan_kernel::EchoSockets;
use tartan_model::{NodeId, NodeName};
use tartan_probe::{CheckResult, ConnectivityCheck, ProbeTarget};

use crate::health::{messages, millis, replies, send};
use crate::node::random_u64;
use crate::reply::failure;

/// Maximum duration of a check. It must be shorter than the client's timeout.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the probe targets for these peers, or for all peers if the list is empty.
pub(crate) fn targets(world: &World, peers: &[NodeName]) -> Result<Vec<(NodeName, ProbeTarget)>, Failure> {
    let is_known = |name: &&NodeName| world.peers.iter().any(|peer| peer.name == **name);
    if let Some(unknown) = peers.iter().find(|name| !is_known(name)) {
        let message = format!("there is no other node {unknown}; list them: tartan nodes");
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
pub(crate) fn check(targets: Vec<(NodeName, ProbeTarget)>) -> Result<Vec<CheckResult<NodeName>>, Failure> {
    let id = u16::try_from(random_u64() & 0xffff).unwrap_or(0);
    let sockets = EchoSockets::open(id).map_err(|error| {
        failure(FailureCode::Kernel, format!("cannot probe: {error}; tartand needs CAP_NET_RAW"))
    })?;
    let mut check = ConnectivityCheck::new(targets);
    let start = Instant::now();
    while !check.is_done() && start.elapsed() < CHECK_TIMEOUT {
        for probe in check.tick(start.elapsed(), &mut random_u64) {
            // A probe that cannot be sent counts as lost.
            check.sent(&probe, start.elapsed());
            let _ = send(&sockets, &probe, id);
        }
        wait_for_answers(&mut check, &sockets, start);
    }
    Ok(check.into_rows())
}

/// Receives replies until the next probes are due.
fn wait_for_answers(check: &mut ConnectivityCheck<NodeName>, sockets: &EchoSockets, start: Instant) {
    let mut due = Duration::MAX;
    loop {
        // A reply can make the next probes due earlier.
        due = due.min(check.due(start.elapsed()));
        let left = due.saturating_sub(start.elapsed());
        if left.is_zero() || check.is_done() {
            return;
        }
        let mut fds: Vec<PollFd<'_>> = sockets.fds().map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        // An interrupted `poll` only causes an extra iteration.
        let _ = poll(&mut fds, PollTimeout::try_from(left.as_millis() + 1).unwrap_or(PollTimeout::MAX));
        replies(sockets, start).for_each(|(reply, at)| check.answered(reply, at));
    }
}

/// Converts the probe results of a path into an output row.
pub(crate) fn row(world: &World, peer: Option<&NodeId>, found: CheckResult<NodeName>) -> CheckRow {
    let is_lossy = found.is_lossy();
    let CheckResult { whose, target, small, full, sent, lost, path_mtu, host_answers } = found;
    let loss = (sent > 0).then(|| f64::from(lost) / f64::from(sent));
    let silence = || {
        let carrier = peer.and_then(|peer| messages::carrier(world, peer, &target.network, target.path));
        format!(
            "no answer {}{}",
            messages::path_phrase(target.path),
            messages::cause_of_silence(target.path, carrier, host_answers)
        )
    };
    let reason = match (small, full) {
        (Some(_), None) => Some(format!(
            "large packets are lost: {}",
            messages::describe_mtu_problem(world, &target.network, target.full, path_mtu)
        )),
        (Some(_), Some(_)) => {
            is_lossy.then(|| format!("{lost} of {sent} probes are lost; check the links between the nodes"))
        }
        (None, Some(_)) => Some("small packets are lost, but large ones get an answer".into()),
        (None, None) if sent > 0 => Some(silence()),
        (None, None) => Some("not probed: there are too many nodes; specify which ones to probe".into()),
    };
    CheckRow {
        node: whose,
        network: target.network,
        path: target.path,
        local: target.local,
        remote: target.remote,
        mtu: target.full,
        small_ms: small.map(millis),
        full_ms: full.map(millis),
        loss,
        path_mtu,
        ok: reason.is_none(),
        reason,
    }
}
