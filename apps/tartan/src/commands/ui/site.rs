//! URL routing and access control for the `tartan ui` page.
//!
//! The page is at `/?token=TOKEN`, and its files and data are under `/TOKEN/`. The token is not stored in a cookie, because a
//! cookie would also be sent to other ports on this machine. The browser is opened with the single-use URL `/open/TICKET`,
//! because other users can read the browser's command line.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tartan_http::{Handler, Head, Reply};

use super::data::Data;

macro_rules! files {
    ($($name:literal),*) => { [$(($name, include_str!(concat!("../../../ui/", $name)))),*] };
}

const INDEX: &str = include_str!("../../../ui/index.html");
const REDIRECT: &str = r#"<!doctype html><meta http-equiv="refresh" content="0; url=/?token={token}">"#;
const FILES: [(&str, &str); 17] = files![
    "api.js",
    "details.js",
    "dom.js",
    "filters.js",
    "flows.js",
    "format.js",
    "graph.js",
    "icon.svg",
    "layout.js",
    "main.js",
    "map.js",
    "nodes.js",
    "poller.js",
    "routes.js",
    "sizes.js",
    "style.css",
    "timeline.js"
];

const HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    ("cross-origin-resource-policy", "same-origin"),
    // With `no-referrer`, browsers would send `Origin: null`.
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("cache-control", "no-store"),
];

pub(super) struct Site {
    token: String,
    /// Single-use secret in the URL that the browser is opened with. `None` if no browser is opened.
    ticket: Option<String>,
    is_ticket_used: AtomicBool,
    data: Data,
}

impl Site {
    pub(super) fn new(token: String, ticket: Option<String>, data: Data) -> Site {
        Site { token, ticket, is_ticket_used: AtomicBool::new(false), data }
    }

    /// Returns true if `text` is the ticket and the ticket has not been used yet. Marks the ticket as used.
    fn redeem(&self, text: &str) -> bool {
        self.ticket.as_ref().is_some_and(|ticket| is_secret(text, ticket))
            && !self.is_ticket_used.swap(true, Ordering::Relaxed)
    }
}

/// Returns true if `text` equals `secret`. The comparison takes constant time.
fn is_secret(text: &str, secret: &str) -> bool {
    let difference = text.bytes().zip(secret.bytes()).fold(0, |all, (one, other)| all | (one ^ other));
    text.len() == secret.len() && std::hint::black_box(difference) == 0
}

/// Returns true if a `Host` header is `localhost` or a loopback address. An attacker could make any other name resolve to this
/// machine (DNS rebinding). The port is not checked, because `ssh -L` can forward a different one.
fn is_loopback(host: &str) -> bool {
    let name =
        host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(host, |(name, _)| name);
    name == "localhost"
        || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Returns the rest of the path after the `/TOKEN/` prefix.
fn below_token(path: &str) -> &str {
    path.splitn(3, '/').nth(2).unwrap_or_default()
}

impl Handler for Site {
    fn refuse(&self, head: &Head<'_>) -> Option<Reply> {
        let host = head.header("host").unwrap_or_default();
        if !is_loopback(host)
            || head.header("origin").is_some_and(|origin| origin != format!("http://{host}"))
        {
            return Some(Reply::text(
                403,
                "this page is served only to its own origin on the loopback interface\n",
            ));
        }
        if head.path().strip_prefix("/open/").is_some_and(|ticket| self.redeem(ticket)) {
            return None;
        }
        let token = match head.path() {
            "/" => head.query().split('&').find_map(|pair| pair.strip_prefix("token=")),
            path => path.split('/').nth(1),
        };
        let refusal =
            || Reply::text(403, "the token is missing or wrong; open the URL that `tartan ui` printed\n");
        (!token.is_some_and(|token| is_secret(token, &self.token))).then(refusal)
    }

    fn headers(&self) -> &'static [(&'static str, &'static str)] {
        &HEADERS
    }

    fn handle(&self, path: &str, _accept: &str) -> Reply {
        if path == "/" || path.starts_with("/open/") {
            let body = if path == "/" { INDEX } else { REDIRECT }.replace("{token}", &self.token);
            return Reply::new(200, "text/html; charset=utf-8", body);
        }
        let Some((name, text)) = FILES.iter().find(|(name, _)| *name == below_token(path)) else {
            return Reply::text(404, "not found\n");
        };
        let content_type = match name.rsplit('.').next() {
            Some("css") => "text/css; charset=utf-8",
            Some("svg") => "image/svg+xml",
            _ => "text/javascript; charset=utf-8",
        };
        Reply::new(200, content_type, *text)
    }

    fn post(&self, path: &str, body: &[u8]) -> Reply {
        match below_token(path) {
            "traffic" => answer(body, |query| self.data.traffic(query)),
            "explanation" => answer(body, |edge| self.data.explanation(&edge)),
            "nodes" => answer(body, |_: serde::de::IgnoredAny| self.data.nodes()),
            _ => Reply::text(404, "not found\n"),
        }
    }
}

fn answer<Q: DeserializeOwned, A: Serialize>(body: &[u8], ask: impl FnOnce(Q) -> Result<A>) -> Reply {
    let Ok(request) = serde_json::from_slice(body) else {
        return Reply::text(400, "the request is not valid\n");
    };
    match ask(request).and_then(|answer| Ok(serde_json::to_string(&answer)?)) {
        Ok(body) => Reply::new(200, "application/json", body),
        Err(error) => Reply::text(503, format!("{error:#}\n")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_hosts_are_served() {
        for host in ["127.0.0.1:8080", "localhost:1", "[::1]:8080", "[::1]", "localhost"] {
            assert!(is_loopback(host), "{host}");
        }
        for host in
            ["", "example.com:8080", "127.0.0.1.example.com", "localhost.example.com:80", "192.0.2.1:80"]
        {
            assert!(!is_loopback(host), "{host}");
        }
    }
}
