//! Records the requests that the agent denied to pods' proxies, for `tartan denied`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use tartan_decide::{RefusedRequest, Step};
use tartan_objects::http::HttpRequest;

/// Maximum number of entries. The least recently updated entry is evicted first.
const MAX_ENTRIES: usize = 1024;
/// Maximum number of entries for one client address.
const MAX_ENTRIES_PER_CLIENT: usize = 128;
/// Maximum number of characters stored for a method, path, host or account.
const MAX_TEXT_LENGTH: usize = 200;

/// Counters of denied requests.
#[derive(Default)]
pub(super) struct DeniedRequests(BTreeMap<Kind, Count>);

/// The key under which similar requests are counted together.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Kind {
    client: IpAddr,
    server: SocketAddr,
    http: Option<HttpRequest>,
    account: Option<String>,
}

struct Count {
    /// The policy step that denied the most recent request.
    by: Option<Step>,
    count: u64,
    first: Instant,
    last: Instant,
}

impl DeniedRequests {
    /// Counts a denied request. `by` is the policy step that denied it. `account` is set instead if the client
    /// presented the certificate of another service account.
    pub(super) fn note(
        &mut self,
        (client, server): (IpAddr, SocketAddr),
        http: Option<&HttpRequest>,
        account: Option<&str>,
        by: Option<&Step>,
        now: Instant,
    ) {
        let (http, account) = (http.map(shortened), account.map(short));
        let kind = Kind { client, server, http, account };
        if !self.0.contains_key(&kind) {
            self.make_room(client);
        }
        let count = self.0.entry(kind).or_insert(Count { by: None, count: 0, first: now, last: now });
        *count = Count { by: by.cloned(), count: count.count + 1, first: count.first, last: now };
    }

    /// Returns all entries. Their times are relative to `start`.
    pub(super) fn since(&self, start: Instant) -> Vec<RefusedRequest> {
        let row = |(kind, Count { by, count, first, last }): (&Kind, &Count)| {
            let Kind { client, server, http, account } = kind.clone();
            let [first, last] = [first, last].map(|at| at.saturating_duration_since(start));
            RefusedRequest {
                client,
                server,
                http,
                account,
                denied_by: by.clone(),
                count: *count,
                first,
                last,
            }
        };
        self.0.iter().map(row).collect()
    }

    fn make_room(&mut self, client: IpAddr) {
        let is_busy = self.0.keys().filter(|kind| kind.client == client).count() >= MAX_ENTRIES_PER_CLIENT;
        if !is_busy && self.0.len() < MAX_ENTRIES {
            return;
        }
        let candidates = self.0.iter().filter(|(kind, _)| !is_busy || kind.client == client);
        let oldest = candidates.min_by_key(|(_, count)| count.last).map(|(kind, _)| kind.clone());
        oldest.and_then(|oldest| self.0.remove(&oldest));
    }
}

/// Returns a truncated copy of a request for display. The query string and path parameters are removed, because they may contain secrets.
pub(super) fn shortened(HttpRequest { method, path, host }: &HttpRequest) -> HttpRequest {
    let path = path.split(['?', '#']).next().unwrap_or_default();
    let segments = path.split('/').map(|segment| segment.split_inclusive(';').next().unwrap_or_default());
    HttpRequest { method: short(method), path: short(&Vec::from_iter(segments).join("/")), host: short(host) }
}

fn short(text: &str) -> String {
    text.chars().take(MAX_TEXT_LENGTH).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn note(refused: &mut DeniedRequests, client: [u8; 4], request: &str, now: Instant) {
        let ends = (client.into(), "10.244.0.2:80".parse().unwrap());
        refused.note(ends, Some(&request.parse().unwrap()), None, None, now);
    }

    #[test]
    fn similar_requests_are_counted_together_without_their_query_strings() {
        let (mut refused, start) = (DeniedRequests::default(), Instant::now());
        for second in 1..4 {
            let request = format!("GET example.com/admin?token={second}");
            note(&mut refused, [10, 0, 0, 1], &request, start + Duration::from_secs(second));
        }
        note(&mut refused, [10, 0, 0, 1], &format!("GET /{}", "x".repeat(500)), start);
        let rows = refused.since(start);
        let admin = rows.iter().find(|row| row.count == 3).unwrap();
        assert_eq!(admin.http.as_ref().unwrap().to_string(), "GET example.com/admin");
        assert_eq!([admin.first.as_secs(), admin.last.as_secs()], [1, 3]);
        let longest = rows.iter().map(|row| row.http.as_ref().unwrap().path.len()).max();
        assert_eq!((rows.len(), longest), (2, Some(MAX_TEXT_LENGTH)));
    }

    #[test]
    fn a_busy_client_evicts_its_own_oldest_entries_first() {
        let (mut refused, start) = (DeniedRequests::default(), Instant::now());
        note(&mut refused, [10, 0, 0, 1], "GET /first", start);
        for n in 0..2 * MAX_ENTRIES {
            let now = start + Duration::from_millis(1 + n as u64);
            note(&mut refused, [10, 0, 0, 2], &format!("GET /{n}"), now);
        }
        let rows = refused.since(start);
        assert_eq!(rows.len(), MAX_ENTRIES_PER_CLIENT + 1);
        assert!(rows.iter().any(|row| row.client == IpAddr::from([10, 0, 0, 1])));
        for n in 0..MAX_ENTRIES {
            let [.., high, low] = n.to_be_bytes();
            let now = start + Duration::from_secs(60 + n as u64);
            note(&mut refused, [10, 1, high, low], "GET /", now);
        }
        let rows = refused.since(start);
        assert!(
            rows.len() == MAX_ENTRIES && rows.iter().all(|row| row.last.as_secs() >= 60),
            "{}",
            rows.len()
        );
    }
}
