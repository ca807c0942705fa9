//! Random fault sequences that can be run against a lab. The same seed always produces the same sequence.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use tartan_netlab::fault::{End, Fault, Pair};
use tartan_netlab::names::LabNode;

use crate::Lab;

/// Minimum and maximum number of steps in a sequence. More are added if no fault would be active at the end.
const STEP_COUNT_RANGE: (u64, u64) = (8, 14);
/// Maximum pause before a step, in milliseconds. One step in ten uses `LONG_PAUSE` instead, which is long enough for neighbor
/// resolution to fail (three attempts, one second apart).
const PAUSE: u64 = 400;
const LONG_PAUSE: u64 = 4000;
/// The overlay's UDP port.
const VXLAN: u16 = 8472;

/// A sequence of steps that add and remove faults in a lab. At least one fault is still active at the end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FaultSequence {
    seed: u64,
    acts: Vec<(Duration, FaultStep)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum FaultStep {
    Add(Fault),
    Heal(Fault),
}

impl FaultSequence {
    /// Generates the sequence for a seed, on nodes `n1` to `n{nodes}`. `nodes` must be at least 2.
    pub fn new(seed: u64, nodes: u32) -> FaultSequence {
        let mut chance = SeededRng::new(seed);
        let mut standing: Vec<Fault> = Vec::new();
        let mut acts = Vec::new();
        let length = STEP_COUNT_RANGE.0 + chance.below(STEP_COUNT_RANGE.1 - STEP_COUNT_RANGE.0 + 1);
        while (acts.len() as u64) < length || standing.is_empty() {
            let longest = if chance.below(10) == 0 { LONG_PAUSE } else { PAUSE };
            let pause = Duration::from_millis(chance.below(longest + 1));
            let act = if !standing.is_empty() && chance.below(3) == 0 {
                let which = chance.below(standing.len() as u64) as usize;
                FaultStep::Heal(standing.remove(which))
            } else {
                let fault = any_fault(&mut chance, nodes);
                if standing.iter().any(|other| other.clashes(&fault)) {
                    continue;
                }
                standing.push(fault.clone());
                FaultStep::Add(fault)
            };
            acts.push((pause, act));
        }
        FaultSequence { seed, acts }
    }

    /// Returns the number of faults that the sequence adds.
    pub fn faults(&self) -> usize {
        self.acts.iter().filter(|(_, act)| matches!(act, FaultStep::Add(_))).count()
    }

    /// Runs the sequence on a lab while its pods continuously send traffic to each other. Faults that are active at the end are
    /// left in place.
    #[track_caller]
    pub fn play(&self, lab: &Lab) {
        let over = AtomicBool::new(false);
        let result = thread::scope(|scope| {
            scope.spawn(|| {
                while !over.load(Ordering::Relaxed) {
                    lab.lab(&["matrix"]);
                }
            });
            let result = self.acts.iter().try_for_each(|(pause, act)| {
                thread::sleep(*pause);
                let run = lab.lab(&act.to_string().split(' ').collect::<Vec<_>>());
                if run.code == 0 { Ok(()) } else { Err(format!("{act}: {run:?}")) }
            });
            over.store(true, Ordering::Relaxed);
            result
        });
        assert_eq!(result, Ok(()), "{self}");
    }
}

fn any_fault(chance: &mut SeededRng, nodes: u32) -> Fault {
    let from = chance.below(nodes.into());
    let to = (from + 1 + chance.below(u64::from(nodes) - 1)) % u64::from(nodes);
    let node = |number: u64| LabNode::numbered(number as u32 + 1);
    let pair = Pair { from: End::Node(node(from)), to: End::Node(node(to)) };
    match chance.below(9) {
        0 => Fault::Partition(pair),
        1 => Fault::OneWay(pair),
        2 => Fault::BlockUdp { port: VXLAN, pair: None },
        3 => Fault::BlockUdp { port: VXLAN, pair: Some(pair) },
        4 => Fault::OneWayUdp { port: VXLAN, pair },
        5 => Fault::Mtu { pair, size: 100 + chance.below(1400) as u16 },
        6 => Fault::Loss { pair, percent: 10 + chance.below(91) as u8 },
        7 => Fault::Kill { node: node(from) },
        _ => Fault::Stop { node: node(from) },
    }
}

/// Formats the sequence as shell commands that reproduce it.
impl fmt::Display for FaultSequence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "the fault sequence of seed {}:", self.seed)?;
        for (pause, act) in &self.acts {
            writeln!(f, "  sleep {:.3}; tartan lab {act}", pause.as_secs_f64())?;
        }
        Ok(())
    }
}

impl fmt::Display for FaultStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FaultStep::Add(fault) => write!(f, "fault add {fault}"),
            FaultStep::Heal(fault) => write!(f, "fault rm {fault}"),
        }
    }
}

/// A seeded pseudorandom number generator (SplitMix64, https://prng.di.unimi.it/splitmix64.c).
#[derive(Debug, Clone)]
pub struct SeededRng(u64);

impl SeededRng {
    pub fn new(seed: u64) -> SeededRng {
        SeededRng(seed)
    }

    /// Returns a pseudorandom number less than `limit`, which must not be 0.
    pub fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % limit
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn fault_sequence_is_determined_by_the_seed() {
        assert_eq!(FaultSequence::new(7, 5), FaultSequence::new(7, 5));
        assert_ne!(FaultSequence::new(7, 5).acts, FaultSequence::new(8, 5).acts);
    }

    #[test]
    fn sequences_cover_all_fault_kinds_and_remove_only_active_faults() {
        let mut kinds = BTreeSet::new();
        for seed in 0..100 {
            let mut standing: Vec<Fault> = Vec::new();
            for (_, act) in FaultSequence::new(seed, 5).acts {
                match act {
                    FaultStep::Add(fault) => {
                        kinds.insert(fault.to_string().split(' ').next().unwrap_or_default().to_owned());
                        standing.push(fault);
                    }
                    FaultStep::Heal(fault) => {
                        let before = standing.len();
                        standing.retain(|other| *other != fault);
                        assert_eq!(standing.len(), before - 1);
                    }
                }
            }
            assert!(!standing.is_empty());
        }
        assert_eq!(kinds.len(), 8, "{kinds:?}");
    }
}
