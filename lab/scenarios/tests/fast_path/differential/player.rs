//! Runs the steps of a generated test script on one lab.

use std::thread::sleep;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::burst::{self, Outcome};
use super::cluster::Cluster;
use super::connection::Connection;
use super::script::{Change, Script, Slot, Step, Target};

pub(super) struct Player {
    slots: Vec<Slot>,
    pub(super) connections: Vec<Connection>,
    pub(super) cluster: Cluster,
    pub(super) bursts: Vec<Outcome>,
    pub(super) is_denied: bool,
    pub(super) is_encrypted: bool,
    pub(super) prefers_sleeve: bool,
}

impl Player {
    pub(super) fn new(script: &Script, fast_path: &str) -> Player {
        let cluster = Cluster::up(script, fast_path);
        let connect = |(number, slot): (usize, &Slot)| {
            let (client, target) = cluster.ends(number, *slot);
            let mut connection = Connection::new(*slot, client, target);
            if slot.target == Target::Outside {
                connection.listen(&cluster.outside);
            }
            cluster.backends.iter().for_each(|backend| connection.listen(&backend.host));
            connection
        };
        let connections = script.slots.iter().enumerate().map(connect).collect();
        Player {
            slots: script.slots.clone(),
            connections,
            cluster,
            bursts: Vec::new(),
            is_denied: false,
            is_encrypted: false,
            prefers_sleeve: false,
        }
    }

    pub(super) fn play(&mut self, step: Step) {
        match step {
            Step::Traffic(slot, traffic) => self.connections[slot].play(traffic, self.is_denied),
            Step::Burst(burst) => {
                let earlier = self.bursts.iter().map(|outcome| outcome.connections.len()).sum();
                self.bursts.push(burst::run(&self.cluster, burst, earlier));
            }
            Step::Change(change) => self.change(change),
            Step::Idle { ms } => sleep(Duration::from_millis(ms)),
        }
    }

    fn change(&mut self, change: Change) {
        match change {
            Change::Select(backend) => self.cluster.select(backend),
            Change::Replace(backend) => {
                let old = self.cluster.backends[backend].host.name.clone();
                self.cluster.replace(backend);
                for connection in &mut self.connections {
                    connection.remove(&old);
                    connection.listen(&self.cluster.backends[backend].host);
                }
            }
            Change::Deny(denies) => {
                self.cluster.deny(denies);
                self.is_denied = denies;
                self.connections.iter_mut().for_each(Connection::settle);
            }
            Change::Path(path) => {
                self.cluster.prefer(path);
                self.prefers_sleeve = path == "sleeve";
            }
            Change::Narrow(narrows) => self.cluster.narrow(narrows),
            Change::Congest(congests) => self.cluster.congest(congests),
            Change::Block { node, hook } => self.cluster.block(node, hook),
            Change::Encrypt(encrypts) => {
                self.cluster.encrypt(encrypts);
                self.is_encrypted = encrypts;
                self.prefers_sleeve = false;
            }
            Change::StopPeer => self.cluster.lab.end_agent("n2", Signal::SIGKILL),
            Change::RemovePeer => self.cluster.remove_peer(),
            Change::Offloads(is_on) => self.cluster.set_offloads(is_on),
            Change::Suspend(suspends) => {
                for node in ["n1", "n2"] {
                    let signal = if suspends { Signal::SIGSTOP } else { Signal::SIGCONT };
                    kill(Pid::from_raw(self.cluster.lab.agent(node)), signal).unwrap();
                }
            }
            Change::Forget { node, slot } => {
                self.cluster.forget(node, slot, self.slots[slot]);
                self.connections[slot].is_picked_up[node] = true;
            }
        }
    }
}
