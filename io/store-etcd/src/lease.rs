//! Named leases, built on etcd's leases.
//!
//! Each name has two keys. `holder/NAME` records the last holder and outlives expiry. `alive/NAME` is attached to an etcd lease
//! and disappears when that expires. This distinguishes an expired lease from a released one, so the holder can resume unless
//! another has taken the name. Both keys are outside `entry/`, so watches on entries are not woken. Keeping a lease alive
//! changes no key.

use std::collections::BTreeMap;
use std::time::Duration;

use http::uri::PathAndQuery;
use serde::{Deserialize, Serialize};
use tartan_store::{Lease, StoreError};
use tokio::time::{Instant, timeout_at};
use tonic::Request;
use tonic_prost::ProstCodec;

use crate::client::{ATTEMPT_TIMEOUT, CALL_TIMEOUT, Client, end_of};
use crate::fault::Fault;
use crate::wire::{
    KeyValue, LeaseGrantRequest, LeaseRequest, LeaseResponse, TxnRequest, delete, last_changed, put, range,
};

/// Maximum lease TTL that is requested from etcd, which allows 9,000,000,000 s.
const MAX_TTL: Duration = Duration::from_secs(1 << 32);

/// The value that is stored under a lease's `holder/` and `alive/` keys.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Held {
    holder: String,
    /// The lease's TTL in milliseconds.
    term: u64,
}

/// The state of a named lease, as read from etcd.
#[derive(Default)]
struct LeaseState {
    holder: Option<Held>,
    /// The revisions at which the two keys were last modified, or 0 for a missing key.
    holder_revision: i64,
    alive_revision: i64,
    /// The ID of the etcd lease, or 0 if there is none.
    lease: i64,
}

impl LeaseState {
    fn is(&self, holder: &str) -> bool {
        self.holder.as_ref().is_some_and(|held| held.holder == holder)
    }

    fn is_alive(&self) -> bool {
        self.alive_revision != 0
    }
}

pub(crate) async fn take(
    client: &Client,
    name: &str,
    holder: &str,
    ttl: Duration,
    force: bool,
) -> Result<Result<(), StoreError>, Fault> {
    let deadline = Instant::now() + CALL_TIMEOUT;
    loop {
        let found = find(client, name, deadline).await?;
        if found.is_alive() && !found.is(holder) && !force {
            let left = time_left(client, found.lease, deadline).await?;
            // If the lease expired between the two queries, pause and try again.
            let Some(expires_in) = left else {
                pause(deadline).await?;
                continue;
            };
            let other = found.holder.map(|held| held.holder).unwrap_or_default();
            return Ok(Err(StoreError::Held { name: name.into(), holder: other, expires_in }));
        }
        if hold(client, name, holder, ttl, &found, deadline).await? {
            return Ok(Ok(()));
        }
    }
}

pub(crate) async fn renew(
    client: &Client,
    name: &str,
    holder: &str,
    ttl: Duration,
) -> Result<Result<(), StoreError>, Fault> {
    let deadline = Instant::now() + CALL_TIMEOUT;
    loop {
        let found = find(client, name, deadline).await?;
        if !found.is(holder) {
            return Ok(Err(StoreError::LeaseLost { name: name.into(), holder: holder.into() }));
        }
        if hold(client, name, holder, ttl, &found, deadline).await? {
            return Ok(Ok(()));
        }
    }
}

pub(crate) async fn release(client: &Client, name: &str, holder: &str) -> Result<(), Fault> {
    let deadline = Instant::now() + CALL_TIMEOUT;
    let found = find(client, name, deadline).await?;
    if !found.is(holder) {
        return Ok(());
    }
    let (held, alive) = (client.url.holder(name), client.url.alive(name));
    let txn = TxnRequest {
        // Delete only if the holder key is unchanged, which means that no other holder has taken the lease.
        compare: vec![last_changed(&held, found.holder_revision)],
        success: vec![delete(&held), delete(&alive)],
        failure: vec![],
    };
    client.txn(txn, deadline).await?;
    revoke(client, found.lease, deadline).await;
    Ok(())
}

/// Returns the holder of a lease, even if it has expired, and the revision at which the holder key last changed (0 if there is
/// no holder).
pub(crate) async fn holder(
    client: &Client,
    name: &str,
    deadline: Instant,
) -> Result<(Option<String>, i64), Fault> {
    let success = vec![range(&client.url.holder(name), b"")];
    let answer = client.txn(TxnRequest { success, ..TxnRequest::default() }, deadline).await?.answer;
    let found = answer.ranges().flat_map(|range| range.kvs).next();
    let holder = found.as_ref().and_then(held).map(|held| held.holder);
    Ok((holder, found.map_or(0, |found| found.mod_revision)))
}

pub(crate) async fn all(client: &Client, deadline: Instant) -> Result<Vec<Lease>, Fault> {
    let prefixes = [client.url.holder(""), client.url.alive("")];
    let success = prefixes.iter().map(|prefix| range(prefix, &end_of(prefix))).collect();
    let answer = client.txn(TxnRequest { success, ..TxnRequest::default() }, deadline).await?.answer;
    let mut ranges = answer.ranges();
    let (holders, alive) = (ranges.next().unwrap_or_default().kvs, ranges.next().unwrap_or_default().kvs);
    let [holder_prefix, alive_prefix] = prefixes;
    let name = |found: &KeyValue, prefix: &[u8]| {
        found.key.strip_prefix(prefix).and_then(|name| String::from_utf8(name.to_vec()).ok())
    };
    let alive: BTreeMap<String, u64> =
        alive.iter().filter_map(|found| Some((name(found, &alive_prefix)?, held(found)?.term))).collect();
    let lease = |found: &KeyValue| {
        let (name, held) = (name(found, &holder_prefix)?, held(found)?);
        // Report the full TTL of a live lease, because the remaining time would need one query per lease.
        let expires_in = alive.get(&name).copied().map(Duration::from_millis);
        Some(Lease { name, holder: held.holder, expires_in })
    };
    Ok(holders.iter().filter_map(lease).collect())
}

/// Keeps the holder's lease alive, or acquires it again. Returns false if another client changed it since `found` was read.
async fn hold(
    client: &Client,
    name: &str,
    holder: &str,
    ttl: Duration,
    found: &LeaseState,
    deadline: Instant,
) -> Result<bool, Fault> {
    let ttl = ttl.min(MAX_TTL);
    let mine = Held { holder: holder.into(), term: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX) };
    let same_term = found.holder.as_ref().is_some_and(|held| held.term == mine.term);
    if found.is(holder) && found.is_alive() && same_term && keep_alive(client, found.lease, deadline).await? {
        return Ok(true);
    }
    let text = serde_json::to_vec(&mine).unwrap_or_default();
    let seconds = i64::try_from(ttl.as_millis().div_ceil(1000)).unwrap_or(i64::MAX).max(1);
    let granted: LeaseResponse = client
        .call("/etcdserverpb.Lease/LeaseGrant", LeaseGrantRequest { ttl: seconds }, deadline)
        .await?
        .answer;
    let (held, alive) = (client.url.holder(name), client.url.alive(name));
    // etcd grants a TTL of at least 1.5 times its election timeout (`minLeaseTTL`).
    let given = u64::try_from(granted.ttl).unwrap_or_default().saturating_mul(1000).max(mine.term);
    let given = serde_json::to_vec(&Held { term: given, ..mine.clone() }).unwrap_or_default();
    let mut success = vec![put(&alive, &given, granted.id)];
    if !found.is(holder) || !same_term {
        success.push(put(&held, &text, 0));
    }
    let txn = TxnRequest {
        compare: vec![last_changed(&held, found.holder_revision), last_changed(&alive, found.alive_revision)],
        success,
        failure: vec![],
    };
    let done = client.txn(txn, deadline).await;
    let mut succeeded = matches!(&done, Ok(called) if called.answer.succeeded);
    let mut unused = if succeeded { found.lease } else { granted.id };
    if !succeeded {
        // The transaction may have succeeded although its response was lost. In that case the `alive/` key is attached to the
        // new lease.
        match find(client, name, deadline).await {
            Ok(now) if now.lease == granted.id => (succeeded, unused) = (true, found.lease),
            Ok(_) => {}
            // The outcome is unknown, so revoke nothing. An unused lease expires by itself.
            Err(_) => unused = 0,
        }
    }
    // Revoke the etcd lease that no key is attached to, instead of letting it expire.
    revoke(client, unused, deadline).await;
    if succeeded { Ok(true) } else { done.map(|called| called.answer.succeeded) }
}

async fn find(client: &Client, name: &str, deadline: Instant) -> Result<LeaseState, Fault> {
    let success = vec![range(&client.url.holder(name), b""), range(&client.url.alive(name), b"")];
    let answer = client.txn(TxnRequest { success, ..TxnRequest::default() }, deadline).await?.answer;
    let mut ranges = answer.ranges().map(|range| range.kvs.into_iter().next());
    let (holder, alive) = (ranges.next().flatten(), ranges.next().flatten());
    Ok(LeaseState {
        holder: holder.as_ref().and_then(held),
        holder_revision: holder.map_or(0, |found| found.mod_revision),
        alive_revision: alive.as_ref().map_or(0, |found| found.mod_revision),
        lease: alive.map_or(0, |found| found.lease),
    })
}

fn held(found: &KeyValue) -> Option<Held> {
    serde_json::from_slice(&found.value).ok()
}

/// Refreshes an etcd lease. Returns false if the lease no longer exists.
async fn keep_alive(client: &Client, id: i64, deadline: Instant) -> Result<bool, Fault> {
    if id == 0 {
        return Ok(false);
    }
    let open = client.open(deadline).await?;
    let asked = async {
        let mut grpc = open.grpc();
        grpc.ready().await.map_err(|error| Fault::of_connection(&open.endpoint, &error))?;
        let mut request = Request::new(tokio_stream::once(LeaseRequest { id }));
        open.sign(request.metadata_mut());
        let path = PathAndQuery::from_static("/etcdserverpb.Lease/LeaseKeepAlive");
        let codec = ProstCodec::<LeaseRequest, LeaseResponse>::default();
        let told = |status| open.fault(&status);
        let mut answers = grpc.streaming(request, path, codec).await.map_err(told)?.into_inner();
        Ok(answers.message().await.map_err(told)?.is_some_and(|answer| answer.ttl > 0))
    };
    let outcome = timeout_at(deadline.min(Instant::now() + ATTEMPT_TIMEOUT), asked).await;
    let outcome = outcome.unwrap_or_else(|_| {
        Err(Fault::NoResponse { endpoint: open.endpoint.clone(), waited: ATTEMPT_TIMEOUT })
    });
    if outcome.as_ref().is_err_and(Fault::is_retryable) {
        client.leave(&open).await;
    }
    outcome
}

/// Returns the remaining time of an etcd lease, or `None` if it has expired.
async fn time_left(client: &Client, id: i64, deadline: Instant) -> Result<Option<Duration>, Fault> {
    let path = "/etcdserverpb.Lease/LeaseTimeToLive";
    let answer: LeaseResponse = client.call(path, LeaseRequest { id }, deadline).await?.answer;
    Ok(u64::try_from(answer.ttl).ok().filter(|seconds| *seconds > 0).map(Duration::from_secs))
}

/// Revokes an etcd lease that is no longer needed. Errors are ignored, because the lease expires anyway.
async fn revoke(client: &Client, id: i64, deadline: Instant) {
    if id != 0 {
        let ended: Result<_, Fault> = client
            .call::<_, LeaseResponse>("/etcdserverpb.Lease/LeaseRevoke", LeaseRequest { id }, deadline)
            .await;
        drop(ended);
    }
}

async fn pause(deadline: Instant) -> Result<(), Fault> {
    let next = Instant::now() + Duration::from_millis(50);
    if next > deadline {
        return Err(Fault::LeaseContended);
    }
    tokio::time::sleep_until(next).await;
    Ok(())
}
