//! Watches all Kubernetes objects of one kind: an initial list, and then every change.
//!
//! The list is streamed inside the watch if the server supports that, and is fetched page by page otherwise. A watch that ends
//! resumes from the last resource version that it saw. If that version has expired on the server, a new list finds the missed
//! changes.

mod known;
mod pause;
mod wire;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::Value;
use serde_json::value::RawValue;
use tokio::sync::broadcast;
use tokio::time::{sleep, timeout, timeout_at};

use crate::api::{Api, RESPONSE_TIMEOUT, Status, get};
use crate::backoff::{Pauses, jittered};
use crate::resource::{Place, WATCH_DURATION};
use crate::{KubeError, Resource};
use known::{Known, Listing, version};
pub use pause::Pause;
use wire::{Bookmark, Head, Kind, Line, Lines, Page};

/// Maximum interval at which a paused watch repeats [`Event::Progress`].
const PAUSE_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum random delay before a new list. It spreads the load, because a resource version expires for all agents at once.
const RELIST_JITTER: Duration = Duration::from_secs(1);
/// Delay before the deletion of a custom resource is reported. Deleting a CRD deletes all of its objects, and the delay gives
/// time to detect that case.
const DELETION_DELAY: Duration = Duration::from_secs(1);
/// How long a kind may be missing (for example while its CRD is replaced) before its objects count as deleted. Also the time
/// that other nodes get to write their objects again after the kind has returned.
const REWRITE_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// Maximum interval between checks for a kind that the server does not serve.
const MAX_KIND_POLL_INTERVAL: Duration = Duration::from_secs(300);
/// Number of consecutive failures at one resource version after which the watcher requests a new list.
const MAX_ATTEMPTS: u32 = 5;
/// Upper limit for the delay that the server can request with `Retry-After`.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60);

/// An event reported by a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event<T> {
    /// An object was created or changed. The name is `NAMESPACE/NAME` for a namespaced object.
    Put(String, T),
    /// An object was deleted.
    Deleted(String),
    /// The object was deleted because its CRD was replaced. The object stays in effect for one minute, during which its writer
    /// must write it again.
    Lost(String),
    /// All existing objects have been reported. Sent after the first list, and after recovery from a failure.
    Synced,
    /// A request to the server failed with this message. The objects reported so far stay valid until the server recovers.
    Failed(String),
    /// All changes up to this resource version have been reported. Sent only if the [`Resource`] asks for it. A paused watch
    /// repeats the event every few seconds, so that the receiver can check whether the pause must end.
    Progress(u64),
    /// The previous events came from a list, which hides the changes in between. Sent only with `Progress`.
    Listed,
}

impl<T> Event<T> {
    /// Converts the object of a `Put` event with `read`, and passes other events through.
    pub fn map<U>(self, read: impl FnOnce(T) -> U) -> Event<U> {
        match self {
            Event::Put(name, object) => Event::Put(name, read(object)),
            Event::Deleted(name) => Event::Deleted(name),
            Event::Lost(name) => Event::Lost(name),
            Event::Synced => Event::Synced,
            Event::Failed(why) => Event::Failed(why),
            Event::Progress(version) => Event::Progress(version),
            Event::Listed => Event::Listed,
        }
    }
}

/// The reason why a watch was interrupted.
enum Interruption {
    /// The receiver wants no more events.
    Stopped,
    Paused(Pause),
    /// The resource version of the watch has expired on the server (HTTP 410).
    Expired,
    /// The server does not serve the kind at this path (HTTP 404).
    NotServed,
    Failed(KubeError),
}

impl From<KubeError> for Interruption {
    fn from(error: KubeError) -> Interruption {
        match error.refusal().map(|refusal| refusal.code) {
            Some(410) => Interruption::Expired,
            Some(404) => Interruption::NotServed,
            _ => Interruption::Failed(error),
        }
    }
}

impl From<serde_json::Error> for Interruption {
    fn from(error: serde_json::Error) -> Interruption {
        Interruption::Failed(error.into())
    }
}

type Outcome<T> = Result<T, Interruption>;

/// Callback that receives watch events, with objects as raw JSON. It returns false to stop the watch.
pub type Report = Box<dyn FnMut(Event<&RawValue>) -> bool + Send>;

/// Objects that appear to be deleted, and the time at which to report their deletion.
#[derive(Debug, Default)]
struct PendingDeletions {
    names: BTreeSet<Box<str>>,
    due: Option<Instant>,
    /// True if the server must confirm the deletions when there are many of them.
    needs_confirmation: bool,
}

/// Watches one kind of object. Runs on the runtime's thread.
pub(crate) struct Watcher {
    api: Api,
    resource: Resource,
    report: Report,
    known: Known,
    leaving: PendingDeletions,
    /// The API path where the kind is being watched. `position_of_place` is its index among the resource's possible paths.
    place: Place,
    position_of_place: usize,
    /// The time since which the server has kept answering that the kind does not exist.
    absent_since: Option<Instant>,
    /// The UID of the kind's CRD, if this client is allowed to read it.
    definition: Option<String>,
    /// The time at which the watcher found that the CRD had been replaced.
    redefined: Option<Instant>,
    /// Receives the names of CRDs and APIServices that have changed.
    changes: broadcast::Receiver<Arc<str>>,
    /// Whether the server can stream the initial list inside a watch (Kubernetes API concepts, "Streaming lists").
    streams: bool,
    /// True once a complete list has been received.
    is_listed: bool,
    /// The resource version from which the watch resumes. None if a full list is needed.
    position: Option<String>,
    attempts: u32,
    pauses: Pauses,
    /// The last reported failure message, until the watch recovers.
    failure: Option<String>,
}

impl Watcher {
    pub(crate) fn new(api: Api, resource: Resource, names: Vec<String>, report: Report) -> Watcher {
        let mut known = Known::default();
        known.replace(names);
        Watcher {
            changes: api.definitions().subscribe(),
            api,
            place: resource.first(),
            position_of_place: 0,
            resource,
            report,
            known,
            leaving: PendingDeletions::default(),
            absent_since: None,
            definition: None,
            redefined: None,
            streams: true,
            is_listed: false,
            position: None,
            attempts: 0,
            pauses: Pauses::default(),
            failure: None,
        }
    }

    /// Watches the kind until the receiver wants no more events.
    pub(crate) async fn run(mut self) {
        loop {
            let (returns, start) = (self.api.returns(), Instant::now());
            let outcome = match self.follow().await {
                // If the server ends each watch immediately, back off before the next request.
                Ok(()) if start.elapsed() < Duration::from_secs(1) => self.wait().await,
                Ok(()) => Ok(()),
                Err(interruption) => self.recover(interruption, returns).await,
            };
            if outcome.is_err() {
                return;
            }
        }
    }

    /// Handles an interruption, and waits until a retry makes sense. Fails if the receiver wants no more events.
    async fn recover(&mut self, interruption: Interruption, returns: u64) -> Outcome<()> {
        let error = match interruption {
            Interruption::Stopped => return Err(Interruption::Stopped),
            Interruption::Paused(pause) => return self.wait_for_resumption(&pause).await,
            Interruption::Expired => {
                self.start_over();
                sleep(jittered(RELIST_JITTER)).await;
                return Ok(());
            }
            Interruption::NotServed => return self.wait_for_kind().await,
            Interruption::Failed(error) => error,
        };
        // The server checks permissions before it checks that the kind exists, so a 403 can mean that the kind is missing.
        if is_forbidden(&error) && !self.is_kind_served().await.unwrap_or(true) {
            return self.wait_for_kind().await;
        }
        let is_unavailable = error.refusal().is_some_and(|refusal| refusal.code == 503);
        if let Some(storage) = self.resource.storage.filter(|_| is_unavailable)
            && self.api.is_extension_down(self.place).await
        {
            return self.bypass_extension(storage).await;
        }
        if error.is_away() {
            self.api.miss(returns);
        }
        let place = if is_unavailable { format!("{}: ", self.place.api) } else { String::new() };
        self.report_failure(place + &format_with_causes(&error))?;
        if error.is_away() {
            self.api.wait_for_return(returns).await;
        } else {
            if let Some(time) = error.refusal().and_then(|refusal| refusal.retry_after) {
                sleep(time.min(MAX_RETRY_AFTER) + jittered(RELIST_JITTER)).await;
            }
            self.wait().await?;
        }
        // Restart the timer for a missing kind: an outage proves nothing about the kind, and a server that has just started has
        // not loaded its CRDs yet.
        self.absent_since = self.absent_since.map(|_| Instant::now());
        Ok(())
    }

    async fn wait_for_resumption(&mut self, pause: &Pause) -> Outcome<()> {
        let resumption = loop {
            match timeout(jittered(PAUSE_INTERVAL), pause.ended()).await {
                Ok(resumption) => break resumption,
                Err(_) => self.tell(Event::Progress(self.known.newest()))?,
            }
        };
        self.known.replace(resumption.names);
        match resumption.version {
            Some(version) => self.record_progress(&version.to_string()),
            None => self.start_over(),
        }
        sleep(jittered(RELIST_JITTER)).await;
        Ok(())
    }

    async fn wait(&mut self) -> Outcome<()> {
        self.attempts += 1;
        if self.attempts > MAX_ATTEMPTS {
            self.start_over();
        }
        sleep(self.pauses.next_pause()).await;
        Ok(())
    }

    /// Switches to the next API path that may serve the kind. After the last path, wraps around to the first and returns false.
    fn try_next_place(&mut self) -> bool {
        self.start_over();
        let next = self.resource.place(self.position_of_place + 1);
        self.position_of_place = if next.is_some() { self.position_of_place + 1 } else { 0 };
        self.place = next.unwrap_or(self.resource.first());
        next.is_some()
    }

    /// Continues without an extension API server that is down. Waiting for it could deadlock, because its pod may need this
    /// agent.
    async fn bypass_extension(&mut self, storage: &'static str) -> Outcome<()> {
        if self.try_next_place() {
            return Ok(());
        }
        // Drop the cached copies of objects that also exist in the storage API. They would hide later changes to the stored
        // objects.
        let stored = self.api.kinds(storage).await.unwrap_or_default();
        if stored.iter().any(|kind| kind.name == self.place.plural) {
            self.forget_all()?;
        }
        self.wait_for_definition().await
    }

    fn forget_all(&mut self) -> Outcome<()> {
        for name in self.known.missing(&BTreeSet::new()) {
            self.known.remove(&name);
            self.tell(Event::Deleted(name.into()))?;
        }
        Ok(())
    }

    /// Handles a kind that the server does not serve: tries the next API path, or waits for the kind to be defined. Known
    /// objects are kept, unless the kind is optional and stays missing for `REWRITE_GRACE_PERIOD`.
    async fn wait_for_kind(&mut self) -> Outcome<()> {
        if self.try_next_place() {
            return Ok(());
        }
        let since = *self.absent_since.get_or_insert_with(Instant::now);
        let is_gone = self.resource.is_optional && since.elapsed() >= REWRITE_GRACE_PERIOD;
        if is_gone && self.api.is_same_cluster(true).await.unwrap_or(false) {
            self.forget_all()?;
        }
        if self.resource.is_optional && self.known.count() == 0 {
            return self.wait_for_definition().await;
        }
        let words =
            format!("the API server has no {}; apply the manifest of this release again", self.place.plural);
        self.report_failure(words)?;
        sleep(self.pauses.next_pause()).await;
        Ok(())
    }

    /// Reports `Synced`, and waits until the missing optional kind may have been defined.
    async fn wait_for_definition(&mut self) -> Outcome<()> {
        let had_failed = self.failure.take().is_some();
        if !std::mem::replace(&mut self.is_listed, true) || had_failed {
            self.tell(Event::Synced)?;
        }
        loop {
            self.attempts += 1;
            // Polling covers a server that needs a moment to serve a new kind, and clients that may not watch definitions.
            let pause = Duration::from_secs(1 << self.attempts.min(9)).min(MAX_KIND_POLL_INTERVAL);
            if timeout(self.api.pause(pause), self.definition_changed()).await.is_ok() {
                self.attempts = 0;
                sleep(jittered(RELIST_JITTER)).await;
                return Ok(());
            }
            for place in self.resource.places() {
                // If API discovery fails, try to list the objects anyway.
                if self.api.has_kind(place, pause / 8).await.unwrap_or(true) {
                    return Ok(());
                }
            }
        }
    }

    /// Waits until the CRD or APIService of this kind may have changed.
    async fn definition_changed(&mut self) {
        let names = self.resource.places().flat_map(|place| [place.definition(), place.api_service()]);
        let names: Vec<String> = names.flatten().collect();
        while self.changes.recv().await.is_ok_and(|changed| !names.iter().any(|name| **name == *changed)) {}
        self.changes = self.changes.resubscribe();
    }

    /// Lists the objects if necessary, and then reports changes until the server ends the watch.
    async fn follow(&mut self) -> Outcome<()> {
        let (mut lines, mut listing) = self.open().await?;
        if listing.is_none() {
            self.report_success()?;
            self.report_progress()?;
        }
        while let Some(line) = self.next_line(&mut lines, listing.is_some()).await? {
            let Line { kind, object } = serde_json::from_slice(&line)?;
            match kind {
                Kind::Added | Kind::Modified => self.take(object, listing.as_mut())?,
                Kind::Deleted => self.take_deletion(object).await?,
                Kind::Bookmark => {
                    let bookmark: Bookmark = serde_json::from_str(object.get())?;
                    match listing.take() {
                        Some(list) if bookmark.ends_list() => {
                            self.end_list(list, bookmark.version()).await?;
                            if self.resource.watch_duration < WATCH_DURATION {
                                return Ok(());
                            }
                        }
                        Some(list) => listing = Some(list),
                        None => self.record_progress(bookmark.version()),
                    }
                }
                Kind::Error => {
                    let error = error_of(object)?;
                    if listing.is_none() || !refuses_streaming(&error) {
                        return Err(error.into());
                    }
                    self.streams = false;
                    return Ok(());
                }
            }
            if listing.is_none() {
                self.report_progress()?;
            }
        }
        Ok(())
    }

    /// Starts a watch. If a list is needed, requests a streaming list, or else first fetches the list page by page.
    async fn open(&mut self) -> Outcome<(Lines, Option<Listing>)> {
        if self.position.is_none() && self.streams {
            match self.begin_watch().await {
                Ok(lines) => return Ok((lines, Some(Listing::default()))),
                // Older servers reject streaming lists with various errors. After a 5xx error, try streaming again next time.
                Err(error) if refuses_streaming(&error) => {
                    self.streams = error.refusal().is_some_and(|refusal| refusal.code >= 500);
                }
                Err(error) => return Err(error.into()),
            }
        }
        if self.position.is_none() {
            self.list().await?;
        }
        Ok((self.begin_watch().await?, None))
    }

    async fn begin_watch(&mut self) -> Result<Lines, KubeError> {
        // A streaming list can take longer than a short watch lasts.
        let duration = if self.position.is_some() { self.resource.watch_duration } else { WATCH_DURATION };
        let seconds = jittered(duration).as_secs();
        let path = self.resource.watch(self.place, self.position.as_deref(), seconds);
        let request = get(&path, self.resource.accept(false))?;
        Ok(Lines::new(self.api.send(request).await?.into_body()))
    }

    /// Lists the objects page by page. If the continue token has expired, the whole list must be restarted, because a partial
    /// list cannot show what was deleted.
    async fn list(&mut self) -> Outcome<()> {
        let (mut listing, mut next) = (Listing::default(), None);
        loop {
            let path = self.resource.page(self.place, next.as_deref());
            let text = self.api.fetch(get(&path, self.resource.accept(true))?).await?;
            let page: Page<'_> = serde_json::from_slice(&text)?;
            for object in page.items.unwrap_or_default() {
                self.take(object, Some(&mut listing))?;
            }
            next = page.metadata.next.filter(|next| !next.is_empty());
            if next.is_none() {
                return self.end_list(listing, &page.metadata.resource_version).await;
            }
        }
    }

    /// Waits for the next line of the watch. While waiting, reports pending deletions that become due.
    async fn next_line(&mut self, lines: &mut Lines, is_listing: bool) -> Outcome<Option<Vec<u8>>> {
        // A streaming list must not stall for long, but a watch may be silent for its whole duration.
        let patience =
            if is_listing { RESPONSE_TIMEOUT } else { self.resource.watch_duration + RESPONSE_TIMEOUT };
        let silent = Instant::now() + patience;
        loop {
            if self.leaving.due.is_some_and(|due| due <= Instant::now()) {
                self.report_deletions().await?;
                self.report_success()?;
                self.report_progress()?;
            }
            let until = self.leaving.due.map_or(silent, |due| due.min(silent));
            match timeout_at(until.into(), lines.next_line()).await {
                // Starting the next watch will show whether only this connection broke or the server is down.
                Ok(Err(KubeError::Unreachable(_))) => return Ok(None),
                Ok(line) => return Ok(line?),
                Err(_) if Instant::now() < silent => {}
                Err(_) => {
                    // The server may have ignored the request for a streaming list, and started a plain watch.
                    self.streams &= !is_listing;
                    return Err(KubeError::Silent(patience).into());
                }
            }
        }
    }

    /// Handles an object that was added or modified, or that is part of a list.
    fn take(&mut self, object: &RawValue, listing: Option<&mut Listing>) -> Outcome<()> {
        let head: Head = serde_json::from_str(object.get())?;
        let (name, version) = (head.name(), version(head.version()));
        self.leaving.names.remove(&name);
        let is_known = self.known.has(&name, version);
        match listing {
            None => self.record_progress(head.version()),
            Some(listing) => {
                listing.names.insert(name.clone());
                // Hold back changes until the list is validated. The first list needs no validation, because nothing is known
                // yet.
                if self.is_listed && !is_known {
                    listing.changed.push((name, version, object.to_owned()));
                    return Ok(());
                }
            }
        }
        if is_known {
            return Ok(());
        }
        self.known.put(&name, version);
        self.tell(Event::Put(name.into(), object))
    }

    async fn take_deletion(&mut self, object: &RawValue) -> Outcome<()> {
        let head: Head = serde_json::from_str(object.get())?;
        self.record_progress(head.version());
        self.leaving.names.insert(head.name());
        if self.resource.is_custom {
            self.leaving.needs_confirmation = true;
            self.leaving.due.get_or_insert_with(|| Instant::now() + DELETION_DELAY);
            return Ok(());
        }
        if self.leaving.needs_confirmation {
            return Ok(());
        }
        self.report_deletions().await
    }

    /// Validates a complete list, and reports the objects that are new, changed or missing in it.
    async fn end_list(&mut self, listing: Listing, position: &str) -> Outcome<()> {
        let found = version(position);
        if self.known.is_past(found) {
            let (kind, known) = (self.place.plural, self.known.newest());
            return Err(KubeError::Older { kind, found, known }.into());
        }
        if !self.api.is_same_cluster(self.is_listed).await? {
            return Err(KubeError::OtherCluster.into());
        }
        let definition = self.read_definition().await?;
        if self.is_replaced_by(definition.as_deref()) {
            self.redefined = Some(Instant::now());
        }
        self.definition = definition.or(self.definition.take());
        for (name, version, object) in listing.changed {
            self.known.put(&name, version);
            self.tell(Event::Put(name.into(), &object))?;
        }
        self.is_listed = true;
        self.known.advance(found);
        self.position = Some(position.into());
        let names = self.known.missing(&listing.names);
        let is_redefined = self.redefined.is_some_and(|since| since.elapsed() < REWRITE_GRACE_PERIOD);
        let is_back = is_redefined || self.absent_since.is_some();
        let due = (!names.is_empty())
            .then(|| Instant::now() + if is_back { REWRITE_GRACE_PERIOD } else { Duration::ZERO });
        self.leaving = PendingDeletions { due, needs_confirmation: !names.is_empty(), names };
        self.confirm_deletions().await?;
        self.absent_since = None;
        if !is_back {
            self.apply_pending_deletions()?;
        }
        if is_redefined {
            self.report_losses()?;
        }
        self.record_progress(position);
        self.failure = None;
        if self.resource.reports_progress {
            self.tell(Event::Listed)?;
        }
        self.tell(Event::Synced)
    }

    /// Confirms the pending deletions if necessary, and reports them.
    async fn report_deletions(&mut self) -> Outcome<()> {
        self.confirm_deletions().await?;
        self.apply_pending_deletions()
    }

    /// Checks the pending deletions with the server if they affect a large share of the known objects.
    async fn confirm_deletions(&mut self) -> Outcome<()> {
        let (gone, known) = (self.leaving.names.len(), self.known.count());
        if !self.leaving.needs_confirmation || !self.known.is_mass_deletion(gone) {
            return Ok(());
        }
        let doubt = self.doubt().await;
        if !matches!(doubt, Ok(None)) {
            self.start_over();
        }
        if let Some(why) = doubt? {
            return Err(KubeError::UnconfirmedDeletions { kind: self.place.plural, gone, known, why }.into());
        }
        Ok(())
    }

    fn apply_pending_deletions(&mut self) -> Outcome<()> {
        for name in std::mem::take(&mut self.leaving).names {
            if self.known.remove(&name) {
                self.tell(Event::Deleted(name.into()))?;
            }
        }
        Ok(())
    }

    /// Reports the missing objects as `Lost`, so that their writers write them again.
    fn report_losses(&mut self) -> Outcome<()> {
        let names: Vec<Box<str>> = self.leaving.names.iter().cloned().collect();
        names.into_iter().try_for_each(|name| self.tell(Event::Lost(name.into())))
    }

    /// Returns a reason to doubt that the missing objects were really deleted, or None if there is no such reason.
    async fn doubt(&mut self) -> Outcome<Option<&'static str>> {
        if !self.api.is_same_cluster(true).await? {
            return Ok(Some("the API server belongs to another cluster, or has lost all data"));
        }
        if !self.is_kind_served().await? {
            return Ok(Some("their CRD is being deleted"));
        }
        let definition = self.read_definition().await?;
        if self.is_replaced_by(definition.as_deref()) {
            return Ok(Some("their CRD was replaced"));
        }
        let sample: Vec<Box<str>> = self.leaving.names.iter().take(2).cloned().collect();
        for name in sample {
            let path = self.resource.object_path(self.place, &name);
            // A "forbidden" answer is an error too: a server that has just started has not loaded its permissions yet.
            let found: Option<Value> = self.api.get(&path).await?;
            // An object that exists may no longer match the selector: it lost its label, or was recreated under the same name,
            // like a pod that moved to another node.
            if found.is_some_and(|found| self.resource.has(&found)) {
                return Ok(Some("the API server still has some of these objects"));
            }
        }
        Ok(None)
    }

    /// Returns true if the server allows creating objects of the kind. This is false while the CRD is being deleted, which
    /// deletes the objects first.
    async fn is_kind_served(&mut self) -> Outcome<bool> {
        let kinds = self.api.kinds(self.place.api).await?;
        let kind = kinds.into_iter().find(|kind| kind.name == self.place.plural);
        Ok(kind.is_some_and(|kind| kind.verbs.iter().any(|verb| verb == "create")))
    }

    /// Returns the UID of the kind's CRD, or None if there is no CRD or this client may not read it.
    async fn read_definition(&mut self) -> Outcome<Option<String>> {
        let Some(path) = self.resource.definition(self.place) else { return Ok(None) };
        match self.api.uid(&path).await {
            Err(error) if is_forbidden(&error) => Ok(None),
            outcome => Ok(outcome?),
        }
    }

    /// Returns true if `definition` differs from the UID of the CRD that the known objects belong to.
    fn is_replaced_by(&self, definition: Option<&str>) -> bool {
        self.definition.as_deref().zip(definition).is_some_and(|(known, found)| known != found)
    }

    /// Forces a new full list. Pending deletions are dropped, because the list will find them again.
    fn start_over(&mut self) {
        self.position = None;
        self.leaving = PendingDeletions::default();
    }

    /// Records progress up to the resource version `position`, and resets the backoff.
    fn record_progress(&mut self, position: &str) {
        self.known.advance(version(position));
        self.position = Some(position.into());
        self.attempts = 0;
        self.pauses.end();
    }

    fn tell(&mut self, event: Event<&RawValue>) -> Outcome<()> {
        if (self.report)(event) { Ok(()) } else { Err(Interruption::Stopped) }
    }

    /// Reports `Synced` if a failure was reported earlier and the known objects are now up to date.
    fn report_success(&mut self) -> Outcome<()> {
        let is_sure = self.leaving.names.is_empty() && self.is_listed;
        if is_sure && self.failure.take().is_some() { self.tell(Event::Synced) } else { Ok(()) }
    }

    /// Reports `Progress`, unless deletions are still held back. Fails if the receiver then pauses the watch.
    fn report_progress(&mut self) -> Outcome<()> {
        let reached = self.position.as_deref().map_or(0, version);
        if !self.resource.reports_progress || reached == 0 || !self.leaving.names.is_empty() {
            return Ok(());
        }
        self.tell(Event::Progress(reached))?;
        match &self.resource.pause {
            Some(pause) if pause.has_begun() => Err(Interruption::Paused(pause.clone())),
            _ => Ok(()),
        }
    }

    fn report_failure(&mut self, words: String) -> Outcome<()> {
        if self.failure.as_ref() == Some(&words) {
            return Ok(());
        }
        self.failure = Some(words.clone());
        self.tell(Event::Failed(words))
    }
}

/// Returns true if a list in pages may succeed after a streamed list has failed with this error. A server whose etcd is too old
/// for streaming answers with 500.
fn refuses_streaming(error: &KubeError) -> bool {
    error.refusal().is_some_and(|refusal| !matches!(refusal.code, 401 | 403 | 404 | 429))
}

fn is_forbidden(error: &KubeError) -> bool {
    error.refusal().is_some_and(|refusal| refusal.code == 403)
}

/// Parses the Status object of an `ERROR` watch event into an error.
fn error_of(status: &RawValue) -> Result<KubeError, serde_json::Error> {
    Ok(KubeError::Refused(serde_json::from_str::<Status>(status.get())?.into()))
}

/// Formats an error together with its chain of causes.
fn format_with_causes(error: &KubeError) -> String {
    let (mut text, mut cause) = (error.to_string(), std::error::Error::source(error));
    while let Some(error) = cause {
        text += &format!(": {error}");
        cause = error.source();
    }
    text
}
