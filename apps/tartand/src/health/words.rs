//! What probes tell, in words.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use tartan_api::verb::PeerHealth;
use tartan_decide::ProbeSummary;
use tartan_model::{Family, NetworkName, NodeId, Path, SleeveEnd};
use tartan_probe::{Health, Moment, TargetReport};

use crate::health::Prober;
use crate::state::time_of;

impl Prober {
    /// What probes tell of a peer.
    pub(crate) fn probed(&self, peer: &NodeId, now: Moment) -> ProbeSummary {
        let rtt = self.engine().report(peer).filter_map(|target| target.rtt).max();
        ProbeSummary {
            health: word(self.engine().health(peer)),
            rtt_ms: rtt.map(millis),
            reason: self.path_errors(peer, now),
        }
    }

    /// What is wrong with the path to a peer for packets of a network and family.
    pub(crate) fn path_error(
        &self,
        peer: &NodeId,
        network: &NetworkName,
        family: Family,
        now: Moment,
    ) -> Option<String> {
        let mut targets = self.engine().report(peer);
        let target = targets.find(|target| target.network == *network && target.family == family)?;
        Some(describe(&target, now)).filter(|error| !error.is_empty())
    }

    /// What is wrong with the paths to a peer; the same is said once.
    pub(crate) fn path_errors(&self, peer: &NodeId, now: Moment) -> Option<String> {
        let targets: Vec<TargetReport> = self.engine().report(peer).collect();
        let of = |health| targets.iter().filter(move |target: &&TargetReport| target.health == health);
        let mut texts = Vec::new();
        for health in [Health::Dead, Health::OneWay, Health::LargeLost] {
            let Some(first) = of(health).next() else { continue };
            let is_whole = of(health).count() == targets.len();
            let which = if is_whole { String::new() } else { format!("{}: ", which(of(health), &targets)) };
            texts.push(format!("{which}{}", describe(first, now)));
        }
        (!texts.is_empty()).then(|| texts.join("; "))
    }
}

/// What is wrong with a path.
pub(super) fn describe(target: &TargetReport, now: Moment) -> String {
    let full = target.full;
    let way = match target.path {
        Path::Direct => "on the direct path",
        Path::Vxlan => "through vxlan",
        Path::Sleeve => "through the sleeve",
        Path::Relay => "through the sleeve and another node",
    };
    let port = if target.path.is_by_agents() {
        format!(", which has to let UDP port {} pass, or that of `sleeve_port`", SleeveEnd::PORT)
    } else {
        String::new()
    };
    let ago = |moment| seconds(now.saturating_sub(moment));
    let silence = match (target.answered, target.silent) {
        (Some(answered), _) => {
            format!("for {} (last {})", ago(answered), clock(now.saturating_sub(answered)))
        }
        (None, Some(silent)) => format!("for {} (never)", ago(silent)),
        (None, None) => "(never)".into(),
    };
    match target.health {
        Health::Works | Health::Unknown => String::new(),
        Health::Dead => format!(
            "no answer {way} {silence}, and nothing arrives from it; if a plain ping works, look at this node's firewall{port}"
        ),
        Health::OneWay => format!(
            "no answer {way} {silence}, but its own probes arrive (one way); look at the firewall of the other node{port}"
        ),
        Health::LargeLost => format!(
            "large packets are lost {way} for {}: {full} bytes get no answer, small ones do; a link between carries less than this node's uplink",
            ago(target.since)
        ),
    }
}

/// The time of day so long ago, without the date.
fn clock(ago: Duration) -> String {
    let now = Instant::now();
    time_of(now.checked_sub(ago).unwrap_or(now)).get(11..19).unwrap_or_default().into()
}

fn which<'a>(some: impl Iterator<Item = &'a TargetReport>, all: &[TargetReport]) -> String {
    let networks: BTreeSet<_> = all.iter().map(|target| &target.network).collect();
    let name = |target: &TargetReport| {
        let family = family_word(target.family);
        if networks.len() > 1 { format!("network {} {family}", target.network) } else { family.into() }
    };
    some.map(name).collect::<Vec<String>>().join(", ")
}

/// A family as people write it.
pub(super) fn family_word(family: Family) -> &'static str {
    match family {
        Family::Ipv4 => "IPv4",
        Family::Ipv6 => "IPv6",
    }
}

fn word(health: Health) -> PeerHealth {
    match health {
        Health::Works => PeerHealth::Works,
        Health::Unknown => PeerHealth::Unknown,
        Health::LargeLost => PeerHealth::LargePacketsLost,
        Health::OneWay => PeerHealth::OneWay,
        Health::Dead => PeerHealth::Dead,
    }
}

fn seconds(time: Duration) -> String {
    if time < Duration::from_secs(120) {
        format!("{:.1} s", time.as_secs_f64())
    } else {
        humantime::format_duration(Duration::from_secs(time.as_secs())).to_string()
    }
}

/// Milliseconds, to the microsecond.
pub(crate) fn millis(time: Duration) -> f64 {
    (time.as_secs_f64() * 1e6).round() / 1e3
}
