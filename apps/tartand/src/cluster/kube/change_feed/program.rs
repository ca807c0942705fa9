//! `tartand change-feed`: the writer of the change feed, which runs in a Deployment of its own.

use std::path::PathBuf;
use std::sync::mpsc::{Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use nix::sys::signal::{SigSet, Signal};
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tartan_store_kube::{Event, KubeClient, KubeConfig, RawValue};
use tracing::{info, warn};

use super::NAME;
use super::log::{ChangeLog, RawEndpoints};
use super::record::{KEY, Record};
use super::turns::Turns;
use crate::cluster::kube::resources;
use crate::node::random_u64;
use crate::reply::error_chain;

/// The watch of NodeEndpoints is renewed at this interval, which shows that it still works.
const RENEWAL: Duration = Duration::from_secs(10);
/// The writer stops writing if its watch has been silent for this long. Agents would otherwise trust a feed that misses changes.
const MAX_SILENCE: Duration = Duration::from_secs(15);
/// Maximum size of a record in bytes. A ConfigMap holds at most 1 MiB.
const MAX_RECORD_SIZE: usize = 900_000;

enum Input {
    Endpoints(Event<serde_json::Result<Box<RawEndpoints>>>),
    ConfigMap(Event<serde_json::Result<Value>>),
    Stop,
}

struct FeedWriter {
    name: String,
    log: ChangeLog,
    turns: Turns,
    /// When the watch of NodeEndpoints last showed that it works. `None` after a failure.
    watched_at: Option<Instant>,
    /// The ConfigMap as it is stored, with its resource version.
    config_map: Option<Value>,
    /// The number of the stored record.
    number: u64,
    is_leader: bool,
}

/// Writes the change feed until a signal arrives. Without `kubeconfig`, uses the pod's service account.
///
/// # Errors
/// Fails if the client's configuration is unusable.
pub(crate) fn run(kubeconfig: Option<PathBuf>) -> anyhow::Result<()> {
    let (sender, inputs) = channel();
    report_signals(sender.clone())?;
    let config = kubeconfig.map_or(KubeConfig::InCluster { address_files: Vec::new() }, KubeConfig::File);
    let client = KubeClient::open(&config)?;
    let endpoints = sender.clone();
    client.watch(
        resources::node_endpoints().with_progress_every(RENEWAL),
        |object: &RawValue| serde_json::from_str(object.get()),
        move |event| endpoints.send(Input::Endpoints(event)).is_ok(),
    );
    client.watch(
        resources::change_feed(),
        |object: &RawValue| serde_json::from_str(object.get()),
        move |event| sender.send(Input::ConfigMap(event)).is_ok(),
    );
    let mut writer = FeedWriter::new(Instant::now());
    loop {
        let now = Instant::now();
        let wait = writer.due(now).map_or(RENEWAL, |due| due.saturating_duration_since(now));
        for input in inputs.recv_timeout(wait).into_iter().chain(inputs.try_iter()) {
            match input {
                Input::Endpoints(event) => writer.take_endpoints(event, Instant::now()),
                Input::ConfigMap(event) => writer.take_config_map(event, Instant::now()),
                Input::Stop => return Ok(()),
            }
        }
        let now = Instant::now();
        if writer.due(now).is_some_and(|due| due <= now) {
            writer.write(&client, now);
        }
    }
}

/// Sends [`Input::Stop`] on SIGTERM and SIGINT, for which the first process of a container has no default action.
fn report_signals(inputs: Sender<Input>) -> anyhow::Result<()> {
    let signals = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT]);
    signals.thread_block().context("cannot block signals")?;
    let report = move || signals.wait().is_ok() && inputs.send(Input::Stop).is_ok();
    thread::Builder::new().name("signals".into()).spawn(report).context("cannot start a thread")?;
    Ok(())
}

impl FeedWriter {
    fn new(now: Instant) -> FeedWriter {
        FeedWriter {
            name: format!("{:016x}", random_u64()),
            log: ChangeLog::default(),
            turns: Turns::new(now),
            watched_at: None,
            config_map: None,
            number: 0,
            is_leader: false,
        }
    }

    fn take_endpoints(&mut self, event: Event<serde_json::Result<Box<RawEndpoints>>>, now: Instant) {
        match event {
            Event::Put(name, Ok(object)) => self.log.put(&name, *object),
            // Agents cannot read the object either, and keep its last valid version.
            Event::Put(name, Err(error)) => warn!("NodeEndpoints {name} is invalid: {error}"),
            Event::Deleted(name) => self.log.delete(&name),
            Event::Lost(_) | Event::Synced => {}
            Event::Listed => self.log.restart(),
            Event::Failed(why) => {
                warn!("cannot watch NodeEndpoints: {why}");
                self.watched_at = None;
            }
            Event::Progress(version) => {
                self.log.advance(version);
                self.watched_at = Some(now);
            }
        }
    }

    fn take_config_map(&mut self, event: Event<serde_json::Result<Value>>, now: Instant) {
        match event {
            Event::Put(_, object) => {
                self.config_map = object.ok();
                let record = self.config_map.as_ref().and_then(Record::<IgnoredAny>::read);
                if let Some(Ok(record)) = record {
                    self.take_record(&record, now);
                }
            }
            Event::Deleted(_) => self.config_map = None,
            Event::Failed(why) => warn!("cannot watch the ConfigMap {NAME}: {why}"),
            Event::Synced | Event::Lost(_) | Event::Progress(_) | Event::Listed => return,
        }
        if self.config_map.is_none() {
            warn!(
                "the ConfigMap {NAME} is missing; apply the manifest or upgrade the chart with changeFeed=true"
            );
        }
    }

    fn take_record(&mut self, record: &Record<IgnoredAny>, now: Instant) {
        let is_own = record.writer == self.name;
        if is_own != self.is_leader {
            info!("{} writes the change feed now", if is_own { "this replica" } else { "another replica" });
        }
        (self.is_leader, self.number) = (is_own, record.number);
        self.turns.note_record(is_own, now);
        self.log.drop_through(record.through);
    }

    /// Returns the time of the next write, or `None` while this replica cannot vouch for its log.
    fn due(&mut self, now: Instant) -> Option<Instant> {
        let is_watching = self.watched_at.is_some_and(|at| now < at + MAX_SILENCE);
        if !is_watching || self.config_map.is_none() || self.log.range().is_none() {
            return None;
        }
        Some(self.turns.due(!self.log.is_empty(), now))
    }

    /// Writes a record, unless another replica has written one since this replica last read the ConfigMap.
    fn write(&mut self, client: &KubeClient, now: Instant) {
        self.turns.note_attempt(now);
        let (Some(Value::Object(stored)), Some(text)) = (&self.config_map, self.record()) else { return };
        let mut config_map = stored.clone();
        config_map.insert("data".into(), json!({KEY: text}));
        if let Err(error) = client.replace(&resources::change_feed(), NAME, &config_map) {
            warn!("cannot write the ConfigMap {NAME}: {}", error_chain(&error));
        }
    }

    fn record(&self) -> Option<String> {
        let (from, through) = self.log.range()?;
        let (writer, number) = (self.name.clone(), self.number.wrapping_add(1));
        let record = Record { writer, number, from, through, nodes: self.log.changes() };
        let text = serde_json::to_string(&record).ok()?;
        if text.len() <= MAX_RECORD_SIZE {
            return Some(text);
        }
        warn!(
            "{} bytes of changes do not fit into one record; agents read them from the NodeEndpoints",
            text.len()
        );
        serde_json::to_string(&Record { from: through, nodes: Vec::new(), ..record }).ok()
    }
}

#[cfg(test)]
mod tests {
    use tartan_model::NodeId;
    use tartan_objects::apiserver::ID_LABEL;

    use super::*;

    fn listed(now: Instant) -> FeedWriter {
        let mut writer = FeedWriter::new(now);
        writer.take_config_map(Event::Put(NAME.into(), Ok(json!({}))), now);
        writer.take_endpoints(Event::Listed, now);
        assert_eq!(writer.due(now), None);
        writer.take_endpoints(Event::Progress(5), now);
        writer
    }

    #[test]
    fn a_writer_whose_watch_is_silent_or_fails_writes_nothing() {
        let now = Instant::now();
        let mut writer = listed(now);
        assert!(writer.due(now + RENEWAL).is_some() && writer.due(now + MAX_SILENCE).is_none());
        writer.take_endpoints(Event::Failed("forbidden".into()), now);
        assert_eq!(writer.due(now), None);
        writer.take_endpoints(Event::Synced, now);
        writer.take_endpoints(Event::Progress(6), now);
        assert_eq!(writer.log.range(), Some((5, 6)), "a recovery without a list causes no gap");
    }

    #[test]
    fn too_many_changes_become_a_gap() {
        let now = Instant::now();
        for (size, from, nodes) in [(MAX_RECORD_SIZE / 2, 5, 1), (MAX_RECORD_SIZE, 6, 0)] {
            let mut writer = listed(now);
            let labels = json!({ID_LABEL: NodeId::from_bytes([1; 16])});
            let metadata = json!({"name": "n1", "resourceVersion": "6", "labels": labels});
            let object = json!({"metadata": metadata, "endpoints": [{"pod": "x".repeat(size)}]});
            writer.take_endpoints(Event::Put("n1".into(), serde_json::from_value(object)), now);
            writer.take_endpoints(Event::Progress(6), now);
            let record: Record<Value> = serde_json::from_str(&writer.record().unwrap()).unwrap();
            assert_eq!((record.from, record.through, record.nodes.len()), (from, 6, nodes));
        }
    }
}
