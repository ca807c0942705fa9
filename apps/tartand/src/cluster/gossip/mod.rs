//! The gossip backend: shares the cluster's state without a store. Each node has a full copy, and sends its changes to
//! the other nodes.
//!
//! One thread owns the mesh ([`tartan_gossip`]), its sockets and its files. Other threads send it queries as closures.
//! Mesh records have the same keys and values as store entries, so this backend reports the same updates as a store.

mod admission;
mod backlog;
mod blocks;
mod copies;
mod degradations;
mod files;
mod hello;
mod joining;
mod member;
mod names;
mod nat;
mod notes;
mod objects;
mod offline;
mod outage;
mod thread;
#[cfg(test)]
mod together;

pub(super) use offline::saved_records;

use std::sync::Arc;
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use anyhow::Context;
use parking_lot::Mutex;
use tartan_api::mesh::{MeshMemberRow, MeshMemberState, MeshStatus};
use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::{Action, LeaveResult};
use tartan_gossip::{MemberState, MemberStatus, Mesh, Status};
use tartan_io_gossip::Sockets;
use tartan_model::{NodeId, Port};
use tartan_objects::object::{Object, ObjectKind};
use tartan_threads::inbox::Commands;
use tracing::error;

use crate::cluster::{
    ClusterBackend, ClusterCommand, Edit, EventSink, IdentityTaken, IsRemembered, KnownNodes, Members,
    MeshControl, MeshCounters, RemoveNodeError, Unconfirmed,
};
use crate::config::{Config, PeerAddress};
use crate::credentials;
use crate::machine::Machine;
use crate::node::Identity;
use crate::reply::{Reply, failure};
use crate::state::time_of_millis;
use files::{Files, SavedState};
use member::Member;
use thread::{Command, Connect, Setup, SharedView, View, Worker};

/// Timeout for a query that the mesh thread can answer without contacting other nodes.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a request that other nodes must answer. It exceeds each node's own timeout for `apply --wait`.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for connecting to another node and being in the same mesh with it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A cluster whose nodes share their state by gossip.
pub(super) struct GossipCluster {
    id: NodeId,
    name: String,
    port: Port,
    commands: Arc<Commands<Command>>,
    view: SharedView,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl GossipCluster {
    /// Opens the sockets and files, and starts the mesh thread.
    ///
    /// # Errors
    /// Fails if the port is in use or a file is unusable. Fails with [`IdentityTaken`] if this machine is a clone of a
    /// running member.
    pub(super) fn start(
        identity: &Identity,
        config: &Config,
        events: EventSink,
    ) -> anyhow::Result<Arc<GossipCluster>> {
        let machine = Machine::find(config.machine.clone());
        let may_be_copy = identity.has_changed_machine(&config.state_dir, &machine)
            || identity.is_renamed && !identity.is_original;
        let files = Files::open(&config.state_dir, &config.run_dir, machine.boot)?;
        if may_be_copy
            && let SavedState::Member(start, _) = files.read()?
            && copies::is_clone(identity, start, config.mesh_port.get())?
        {
            return Err(IdentityTaken { id: identity.id }.into());
        }
        let sockets = Sockets::open(config.mesh_port.get())?;
        let setup = Setup {
            identity: identity.clone(),
            key: credentials::identity(&config.state_dir)?,
            port: config.mesh_port.get(),
            peers: config.peers.clone(),
            password_file: config.password_file.clone(),
        };
        GossipCluster::run(setup, events, sockets, files)
    }

    fn run(
        setup: Setup,
        events: EventSink,
        sockets: Sockets,
        files: Files,
    ) -> anyhow::Result<Arc<GossipCluster>> {
        let (id, name) = (setup.identity.id, setup.identity.name.to_string());
        let port = Port::new(setup.port).context("the gossip port must not be 0")?;
        let (commands, inbox) = tartan_threads::inbox::open().context("cannot create an event descriptor")?;
        let (commands, view) = (Arc::new(commands), SharedView::default());
        let worker = Worker::new(setup, commands.clone(), events, sockets, files, view.clone())?;
        let thread = Builder::new().name("mesh".into()).spawn(move || worker.run(&inbox));
        let thread = Mutex::new(Some(thread.context("cannot start a thread")?));
        Ok(Arc::new(GossipCluster { id, name, port, commands, view, thread }))
    }

    /// Runs `question` on the mesh thread and waits for the reply. The closure may reply at once, or keep the [`Reply`]
    /// until other nodes have answered.
    fn ask<T: Send + 'static>(
        &self,
        timeout: Duration,
        question: impl FnOnce(&mut Worker, Reply<T>) + Send + 'static,
    ) -> Result<T, Failure> {
        let (reply, answer) = Reply::channel();
        self.commands.send(Command::Ask(Box::new(move |worker: &mut Worker| question(worker, reply))));
        let late = |_| Err(failure(FailureCode::TryAgain, "the mesh has not answered in time; try again"));
        answer.recv_timeout(timeout).unwrap_or_else(late)
    }

    /// Runs `question` on the mesh thread with this node's [`Member`]. Fails if the node has not joined a mesh yet.
    fn ask_member<T: Send + 'static>(
        &self,
        timeout: Duration,
        question: impl FnOnce(&mut Member, Reply<T>) + Send + 'static,
    ) -> Result<T, Failure> {
        self.ask(timeout, move |worker, reply| match &mut worker.member {
            Some(member) => question(member, reply),
            None => reply.send(Err(no_mesh())),
        })
    }

    fn ask_mesh<T: Send + 'static>(
        &self,
        question: impl FnOnce(&Mesh) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        self.ask_member(LOCAL_TIMEOUT, move |member, reply| reply.send(question(member.mesh())))
    }

    fn view(&self) -> Arc<View> {
        self.view.lock().clone()
    }
}

fn no_mesh() -> Failure {
    failure(FailureCode::TryAgain, "this node is not in a mesh yet; for details, run: tartan status")
}

impl ClusterBackend for GossipCluster {
    fn kind(&self) -> &'static str {
        "gossip"
    }

    fn lends_addresses(&self) -> bool {
        true
    }

    fn mesh(&self) -> Option<&dyn MeshControl> {
        Some(self)
    }

    fn send(&self, command: ClusterCommand) {
        self.commands.send(Command::Agent(command));
    }

    fn members(&self) -> Option<Members> {
        let view = self.view();
        let status = view.status.as_ref().filter(|status| status.is_member)?;
        let is_alive = |it: &&MemberStatus| matches!(it.state, MemberState::Alive | MemberState::Suspect);
        let alive = status.members.iter().filter(is_alive).map(|member| member.node);
        Some(alive.chain([self.id]).collect())
    }

    fn degradations(&self, nodes: Option<&[NodeId]>) -> Option<super::Degradations> {
        if nodes.is_some_and(<[NodeId]>::is_empty) {
            return Some(super::Degradations::new());
        }
        let nodes = nodes.map(Vec::from);
        self.ask_member(LOCAL_TIMEOUT, |member, reply| member.read_degradations(nodes, reply, thread::now()))
            .ok()
    }

    fn is_reachable(&self) -> bool {
        self.view().status.as_ref().is_some_and(|status| status.is_member)
    }

    fn cluster_id(&self, _known: &str) -> Result<String, Failure> {
        self.ask_mesh(|mesh| Ok(mesh.charter().id.to_string()))
    }

    fn get(&self, kind: ObjectKind, name: Option<&str>) -> Result<Vec<Object>, Failure> {
        let name = name.map(str::to_owned);
        self.ask_member(LOCAL_TIMEOUT, move |member, reply| {
            reply
                .send(member.check_synced().and_then(|()| objects::get(member.mesh(), kind, name.as_deref())))
        })
    }

    fn write(&self, edits: Vec<Edit>, _: IsRemembered<'_>) -> Result<Vec<Option<Action>>, Failure> {
        self.ask_member(REMOTE_TIMEOUT, move |member, reply| {
            if let Err(refusal) = member.check_synced().and_then(|()| member.check_disk()) {
                return reply.send(Err(refusal));
            }
            let written = objects::write(member, &edits, thread::now());
            member.after_saving(move || reply.send(written));
        })
    }

    fn wait_for_all(&self) -> Result<Unconfirmed, Failure> {
        self.ask_member(REMOTE_TIMEOUT, |member, reply| member.wait_for_all(reply, thread::now()))
    }

    /// Removes another node, whose agent is down. In a mesh this is the same as `tartan mesh forget`.
    fn remove_node(&self, node: &str, _: KnownNodes) -> Result<LeaveResult, RemoveNodeError> {
        if node == self.name || node == self.id.to_string() {
            return Err(RemoveNodeError::LocalNode);
        }
        self.forget(node, false).map_err(RemoveNodeError::Refused)
    }

    fn stop(&self) {
        self.commands.send(Command::Stop);
        let thread = self.thread.lock().take();
        if thread.is_some_and(|thread| thread.join().is_err()) {
            error!("the mesh thread panicked");
        }
    }
}

impl MeshControl for GossipCluster {
    fn port(&self) -> Port {
        self.port
    }

    fn status(&self) -> Result<MeshStatus, Failure> {
        self.view().status.as_ref().map(report).ok_or_else(no_mesh)
    }

    fn connect(&self, contacts: Vec<String>, leave_mine: bool) -> Result<(), Failure> {
        let invalid = |message: String| failure(FailureCode::Invalid, message);
        let peers: Vec<PeerAddress> =
            contacts.iter().map(|text| text.parse()).collect::<Result<_, _>>().map_err(invalid)?;
        let contacts = names::addresses(&peers);
        if contacts.is_empty() {
            return Err(invalid(
                "none of the given nodes resolves to an address; specify one such as 192.0.2.1".into(),
            ));
        }
        self.ask(CONNECT_TIMEOUT + LOCAL_TIMEOUT, move |worker, reply| {
            let since = thread::now();
            worker.connect(Connect { contacts, leave_mine, since, until: since + CONNECT_TIMEOUT, reply });
        })
    }

    fn forget(&self, node: &str, force: bool) -> Result<LeaveResult, Failure> {
        let node = node.to_owned();
        self.ask_member(REMOTE_TIMEOUT, move |member, reply| {
            member.forget(&node, force, reply, thread::now())
        })
    }

    fn counters(&self) -> MeshCounters {
        self.view().counters
    }
}

/// Converts the mesh's status to the form that `tartan mesh status` shows.
fn report(status: &Status) -> MeshStatus {
    let row = |member: &MemberStatus| MeshMemberRow {
        node: member.name.clone(),
        address: member.address,
        behind_nat: member.behind_nat,
        state: state(member.state),
        since: if member.since_ms == 0 { String::new() } else { time_of_millis(member.since_ms) },
        owned: member.owned,
        in_use: member.in_use,
        advice: advice(member),
    };
    let mut members: Vec<MeshMemberRow> = status.members.iter().map(row).collect();
    members.sort_by(|one, other| one.node.cmp(&other.node));
    MeshStatus {
        mesh: status.charter.id.to_string(),
        founder: status.charter.founder.clone(),
        founded: time_of_millis(status.charter.founded_ms),
        members,
    }
}

fn state(state: MemberState) -> MeshMemberState {
    match state {
        MemberState::Alive => MeshMemberState::Alive,
        MemberState::Suspect => MeshMemberState::Suspect,
        MemberState::Dead => MeshMemberState::Dead,
        MemberState::Joining => MeshMemberState::Joining,
        MemberState::Forgotten => MeshMemberState::Forgotten,
    }
}

/// Returns advice for the user if a dead member owns address blocks. No node can use those blocks until the member
/// returns or is forgotten. The member may only appear dead because of a network partition.
fn advice(member: &MemberStatus) -> Option<String> {
    let holds_blocks = member.state == MemberState::Dead && member.owned > 0;
    holds_blocks.then(|| {
        let name = &member.name;
        let remedy = match member.behind_nat {
            Some(_) => "and the agent of a member that is not behind NAT",
            None => "or make it reachable from this node",
        };
        format!(
            "start its agent, {remedy}; only if its machine is permanently gone: tartan mesh forget {name}"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(state: MemberState, owned: u16) -> MemberStatus {
        let (name, node) = ("n2".parse().unwrap(), NodeId::from_bytes([2; 16]));
        MemberStatus { name, node, address: None, behind_nat: None, state, since_ms: 0, owned, in_use: 0 }
    }

    #[test]
    fn out_of_range_time_is_clamped_to_year_9999() {
        assert_eq!(time_of_millis(u64::MAX), "9999-12-31T23:59:59Z");
    }

    #[test]
    fn advice_is_given_only_for_a_dead_node_with_blocks() {
        let advice_text = advice(&member(MemberState::Dead, 4)).unwrap();
        assert!(advice_text.ends_with("tartan mesh forget n2"), "{advice_text}");
        for fine in [member(MemberState::Dead, 0), member(MemberState::Alive, 4)] {
            assert_eq!(advice(&fine), None);
        }
    }
}
