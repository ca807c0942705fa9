//! The [`Store`] implementation, which maps each store operation to etcd transactions.

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tartan_store::{
    Durability, Entry, Expect, Holder, Lease, Listing, Revision, Store, StoreError, Watch, check_key,
    check_prefix, check_value,
};
use tartan_threads::Runtime;
use tokio::time::Instant;

use crate::client::{CALL_TIMEOUT, CallResult, Client, end_of, key_of};
use crate::config::{ConfigError, EtcdFiles, EtcdUrl};
use crate::fault::{Fault, unavailable};
use crate::history::{FORMAT, Marker, ObservedHistory, marker_of};
use crate::lease;
use crate::watch::EtcdWatch;
use crate::wire::{
    KeyValue, RangeRequest, RangeResponse, Request, RequestOp, Response, TxnRequest, TxnResponse, delete,
    last_changed, put, range, signed, unsigned,
};

/// Timeout for each page of a listing.
const PAGE_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for listing the leases. It is short, because callers only use the result to see which holders are alive.
const LIST_LEASES_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of entries per page of a listing.
const PAGE_SIZE: i64 = 100;

/// A store backed by etcd, which agents on many machines can share.
#[derive(Clone)]
pub struct Etcd {
    client: Arc<Client>,
    runtime: Arc<Runtime>,
}

/// The outcome of a conditional write: the response if it was applied, or the existing entry if the condition failed.
enum WriteOutcome {
    Done { answer: TxnResponse, repeated: bool },
    Not { found: Option<KeyValue>, repeated: bool, revision: Revision },
}

impl Etcd {
    /// Reads the certificates and the password, and starts the thread that talks to etcd. Does not connect yet: each call
    /// reports unreachable servers, so the caller can wait for them. The files are reread for each new connection.
    ///
    /// # Errors
    /// Returns [`ConfigError`] if the configuration is unusable or the thread cannot be started.
    pub fn open(url: EtcdUrl, files: &EtcdFiles) -> Result<Etcd, ConfigError> {
        let client = Arc::new(Client::new(url, files)?);
        let runtime = Runtime::start("store-etcd").map_err(|_| {
            ConfigError::Incomplete("cannot start a thread for etcd; check memory and process limits")
        })?;
        Ok(Etcd { client, runtime: Arc::new(runtime) })
    }

    /// Runs `work` on the runtime's thread, and blocks until it finishes.
    fn wait<T, F>(&self, work: impl FnOnce(Arc<Client>) -> F) -> Result<T, StoreError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Fault>> + Send + 'static,
    {
        self.run(work).map_err(|fault| unavailable(&self.client.url, fault))
    }

    fn run<T, F>(&self, work: impl FnOnce(Arc<Client>) -> F) -> Result<T, Fault>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Fault>> + Send + 'static,
    {
        self.runtime.wait(work(Arc::clone(&self.client))).unwrap_or(Err(Fault::Ended))
    }

    /// Applies `op` to a key if `expect` is met. If `holder` is given, the write also requires that no other holder has taken
    /// the lease. Renewals do not interfere, because they leave the lease's holder key unchanged.
    fn change(
        &self,
        holder: Option<Holder<'_>>,
        key: &str,
        expect: Expect,
        op: &RequestOp,
    ) -> Result<WriteOutcome, StoreError> {
        let stored = self.client.url.entry(key);
        let expected = match expect {
            Expect::Any => None,
            Expect::Absent => Some(last_changed(&stored, 0)),
            Expect::Revision(revision) => Some(last_changed(&stored, signed(revision))),
        };
        loop {
            let held = holder.map(|holder| self.check_holder(holder)).transpose()?;
            let guard = held.iter().map(|(key, at)| last_changed(key, *at));
            let txn = TxnRequest {
                compare: expected.iter().cloned().chain(guard).collect(),
                success: vec![op.clone()],
                failure: [range(&stored, b"")]
                    .into_iter()
                    .chain(held.iter().map(|(key, _)| range(key, b"")))
                    .collect(),
            };
            let called =
                self.run(|client| async move { client.txn(txn, Instant::now() + CALL_TIMEOUT).await });
            let CallResult { answer, repeated } = called.map_err(|fault| match fault {
                Fault::Denied { .. } => StoreError::Refused { key: key.into(), source: Box::new(fault) },
                fault => unavailable(&self.client.url, fault),
            })?;
            if answer.succeeded {
                return Ok(WriteOutcome::Done { answer, repeated });
            }
            let revision = unsigned(answer.revision());
            let mut ranges = answer.ranges().map(|range| range.kvs.into_iter().next());
            let (found, holder_now) = (ranges.next().flatten(), ranges.next().flatten());
            // Report the conflict, unless the lease's holder key has just changed. In that case, check the holder again and
            // retry.
            if held.is_none_or(|(_, at)| holder_now.map_or(0, |found| found.mod_revision) == at) {
                return Ok(WriteOutcome::Not { found, repeated, revision });
            }
        }
    }

    /// Returns the lease's holder key and the revision of its last change. Fails if another holder has the lease.
    fn check_holder(&self, holder: Holder<'_>) -> Result<(Vec<u8>, i64), StoreError> {
        let lease = holder.lease.to_owned();
        let deadline = Instant::now() + CALL_TIMEOUT;
        let (found, at) =
            self.wait(move |client| async move { lease::holder(&client, &lease, deadline).await })?;
        if found.is_some_and(|found| found != holder.holder) {
            return Err(StoreError::LeaseLost { name: holder.lease.into(), holder: holder.holder.into() });
        }
        Ok((self.client.url.holder(holder.lease), at))
    }

    fn put_if(
        &self,
        holder: Option<Holder<'_>>,
        key: &str,
        value: &[u8],
        expect: Expect,
    ) -> Result<Revision, StoreError> {
        check_key(key)?;
        check_value(key, value)?;
        // No durability level is needed: etcd always writes to the disks of a majority before it acknowledges.
        let op = put(&self.client.url.entry(key), value, 0);
        match self.change(holder, key, expect, &op)? {
            WriteOutcome::Done { answer, .. } => Ok(unsigned(answer.revision())),
            // The existing value is ours: an earlier attempt succeeded, but its response was lost.
            WriteOutcome::Not { found: Some(found), repeated: true, .. } if found.value == value => {
                Ok(unsigned(found.mod_revision))
            }
            WriteOutcome::Not { found, .. } => Err(conflict(key, found)),
        }
    }

    fn delete_if(
        &self,
        holder: Option<Holder<'_>>,
        key: &str,
        expect: Expect,
    ) -> Result<Option<Revision>, StoreError> {
        check_key(key)?;
        match self.change(holder, key, expect, &delete(&self.client.url.entry(key)))? {
            WriteOutcome::Done { answer, repeated } => {
                let is_deleted = answer
                    .responses
                    .iter()
                    .any(|op| matches!(&op.response, Some(Response::Delete(deleted)) if deleted.deleted > 0));
                // After a retry, assume that the earlier attempt deleted the key and its response was lost.
                Ok((is_deleted || repeated).then(|| unsigned(answer.revision())))
            }
            WriteOutcome::Not { found: None, repeated: true, revision } => Ok(Some(revision)),
            WriteOutcome::Not { found, .. } => Err(conflict(key, found)),
        }
    }
}

impl Store for Etcd {
    fn kind(&self) -> &'static str {
        "etcd"
    }

    fn get(&self, key: &str) -> Result<Option<Entry>, StoreError> {
        check_key(key)?;
        let txn =
            TxnRequest { success: vec![range(&self.client.url.entry(key), b"")], ..TxnRequest::default() };
        let called =
            self.wait(|client| async move { client.txn(txn, Instant::now() + CALL_TIMEOUT).await })?;
        let found = called.answer.ranges().flat_map(|range| range.kvs).next();
        Ok(found.and_then(|found| entry(&self.client.url, found)))
    }

    fn list(&self, prefix: &str) -> Result<Listing, StoreError> {
        check_prefix(prefix)?;
        let prefix = self.client.url.entry(prefix);
        self.wait(|client| list(client, prefix))
    }

    fn watch(&self, prefix: &str, after: Revision) -> Result<Box<dyn Watch>, StoreError> {
        check_prefix(prefix)?;
        let (watch, begun) = EtcdWatch::start(&self.client, &self.runtime, prefix, after)
            .map_err(|fault| unavailable(&self.client.url, fault))?;
        self.wait(|_| async move { begun.await.unwrap_or(Err(Fault::Ended)) })?;
        Ok(Box::new(watch))
    }

    fn put(&self, key: &str, value: &[u8], expect: Expect, _: Durability) -> Result<Revision, StoreError> {
        self.put_if(None, key, value, expect)
    }

    fn put_as(
        &self,
        holder: Holder<'_>,
        key: &str,
        value: &[u8],
        expect: Expect,
        _: Durability,
    ) -> Result<Revision, StoreError> {
        self.put_if(Some(holder), key, value, expect)
    }

    fn delete(&self, key: &str, expect: Expect) -> Result<Option<Revision>, StoreError> {
        self.delete_if(None, key, expect)
    }

    fn delete_as(
        &self,
        holder: Holder<'_>,
        key: &str,
        expect: Expect,
    ) -> Result<Option<Revision>, StoreError> {
        self.delete_if(Some(holder), key, expect)
    }

    fn take_lease(&self, name: &str, holder: &str, ttl: Duration, force: bool) -> Result<(), StoreError> {
        check_key(name)?;
        check_key(holder)?;
        let (name, holder) = (name.to_owned(), holder.to_owned());
        self.wait(move |client| async move { lease::take(&client, &name, &holder, ttl, force).await })?
    }

    fn renew_lease(&self, name: &str, holder: &str, ttl: Duration) -> Result<(), StoreError> {
        check_key(name)?;
        check_key(holder)?;
        let (name, holder) = (name.to_owned(), holder.to_owned());
        self.wait(move |client| async move { lease::renew(&client, &name, &holder, ttl).await })?
    }

    fn release_lease(&self, name: &str, holder: &str) -> Result<(), StoreError> {
        check_key(name)?;
        check_key(holder)?;
        let (name, holder) = (name.to_owned(), holder.to_owned());
        self.wait(move |client| async move { lease::release(&client, &name, &holder).await })
    }

    fn leases(&self) -> Result<Vec<Lease>, StoreError> {
        self.wait(|client| async move { lease::all(&client, Instant::now() + LIST_LEASES_TIMEOUT).await })
    }
}

/// Prints only the URL, never the credentials.
impl fmt::Debug for Etcd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Etcd").field(&self.client.url).finish()
    }
}

/// Lists all entries under a prefix at one revision, page by page. The store's marker is read at the same revision, and is
/// created first if it is missing.
async fn list(client: Arc<Client>, prefix: Vec<u8>) -> Result<Listing, Fault> {
    loop {
        let key = client.url.marker();
        let ops = vec![range(&key, b""), page(&prefix, &end_of(&prefix), 0)];
        let txn = TxnRequest { success: ops, ..TxnRequest::default() };
        let answer = client.txn(txn, Instant::now() + PAGE_TIMEOUT).await?.answer;
        let at = answer.revision();
        let mut ranges = answer.ranges();
        let marker = ranges.next().and_then(|range| range.kvs.into_iter().next());
        let Some(marker) = marker.as_ref().map(marker_of).transpose()? else {
            client.note(ObservedHistory::miss);
            mark(&client).await?;
            continue;
        };
        client.note(|seen| seen.find(&marker.id));
        let history = client.seen().history();
        let mut entries = Vec::new();
        let mut found = ranges.next().unwrap_or_default();
        loop {
            let next = found.kvs.last().filter(|_| found.more).map(|last| [&last.key, &b"\0"[..]].concat());
            entries.extend(found.kvs.into_iter().filter_map(|found| entry(&client.url, found)));
            let Some(next) = next else { break };
            let txn =
                TxnRequest { success: vec![page(&next, &end_of(&prefix), at)], ..TxnRequest::default() };
            found = one_range(client.txn(txn, Instant::now() + PAGE_TIMEOUT).await?.answer);
        }
        return Ok(Listing { entries, revision: unsigned(at), history });
    }
}

/// Writes a marker with a random ID, unless the store already has one.
async fn mark(client: &Client) -> Result<(), Fault> {
    let key = client.url.marker();
    let spoilt = |reason: String| Fault::Corrupt { key: String::from_utf8_lossy(&key).into_owned(), reason };
    let mut chance = [0; 16];
    getrandom::fill(&mut chance)
        .map_err(|error| spoilt(format!("cannot get random bytes from the kernel: {error}")))?;
    let id = data_encoding::HEXLOWER.encode(&chance);
    let text =
        serde_json::to_vec(&Marker { format: FORMAT, id }).map_err(|error| spoilt(error.to_string()))?;
    let txn = TxnRequest {
        compare: vec![last_changed(&key, 0)],
        success: vec![put(&key, &text, 0)],
        failure: vec![],
    };
    client.txn(txn, Instant::now() + CALL_TIMEOUT).await.map(drop)
}

fn page(key: &[u8], range_end: &[u8], revision: i64) -> RequestOp {
    let range = RangeRequest { key: key.into(), range_end: range_end.into(), limit: PAGE_SIZE, revision };
    RequestOp { request: Some(Request::Range(range)) }
}

fn one_range(answer: TxnResponse) -> RangeResponse {
    answer.ranges().next().unwrap_or_default()
}

/// Converts an etcd key-value pair to an entry. Returns `None` for a key that Tartan would not write.
pub(crate) fn entry(url: &EtcdUrl, found: KeyValue) -> Option<Entry> {
    let revision = unsigned(found.mod_revision);
    key_of(url, &found.key).map(|key| Entry { key, value: found.value, revision })
}

fn conflict(key: &str, found: Option<KeyValue>) -> StoreError {
    StoreError::Conflict { key: key.to_owned(), found: found.map(|found| unsigned(found.mod_revision)) }
}
