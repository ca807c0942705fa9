//! HTTP requests that proxies check against policy: the match conditions of rules, and the syntax in which users write
//! a request.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::calico::{HttpMatch, HttpPath};
use crate::label::shorten;

/// A rule's conditions on an HTTP request. All conditions must match, and the default matches every request.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestMatch {
    /// Conditions on the method, such as `GET`.
    pub methods: TextMatch,
    /// Conditions on the path, without the query string.
    pub paths: TextMatch,
    /// Conditions on the request's host.
    pub hosts: TextMatch,
    /// True if the rule also has a condition that only Istio's own filter can evaluate, such as one on a token.
    pub is_left_to_istio: bool,
}

/// Match conditions for a string.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TextMatch {
    /// The string must match one of these patterns, unless the list is empty.
    pub any_of: Vec<Pattern>,
    /// The string must not match any of these patterns.
    pub none_of: Vec<Pattern>,
}

/// A pattern for methods, paths and hosts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Pattern {
    /// Matches exactly this string.
    Exact(String),
    /// Matches this path and all paths below it, like Calico's `prefix`: `/pub` does not match `/public`.
    Prefix(String),
    /// Matches strings that start with this prefix.
    Begins(String),
    /// Matches strings that end with this suffix.
    Ends(String),
    /// A path template, in which `{*}` matches one segment and `{**}` matches one or more.
    Template(String),
    /// Matches any non-empty string.
    Any,
}

impl TextMatch {
    /// Returns true if there are no conditions, so that every string matches.
    pub fn is_any(&self) -> bool {
        self.any_of.is_empty() && self.none_of.is_empty()
    }
}

impl From<&HttpMatch> for RequestMatch {
    fn from(written: &HttpMatch) -> RequestMatch {
        let method = |method: &String| match method.as_str() {
            "*" => Pattern::Any,
            _ => Pattern::Exact(method.clone()),
        };
        let path = |path: &HttpPath| match path {
            HttpPath::Exact(path) => Pattern::Exact(path.clone()),
            HttpPath::Prefix(path) => Pattern::Prefix(path.clone()),
        };
        let any_of = |any_of| TextMatch { any_of, none_of: Vec::new() };
        RequestMatch {
            methods: any_of(written.methods.iter().map(method).collect()),
            paths: any_of(written.paths.iter().map(path).collect()),
            ..RequestMatch::default()
        }
    }
}

/// An HTTP request, written as `METHOD PATH` or `METHOD HOST/PATH`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HttpRequest {
    /// The method. Its case is preserved.
    pub method: String,
    /// The path, including any query string.
    pub path: String,
    /// The request's host, or empty if unknown.
    pub host: String,
}

/// The error for a string that is not a valid [`HttpRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{0:?} is not an HTTP request: write METHOD PATH, as in \"GET /api\" or \"GET example.com/api\"")]
pub struct InvalidHttpRequest(String);

impl FromStr for HttpRequest {
    type Err = InvalidHttpRequest;
    fn from_str(text: &str) -> Result<HttpRequest, InvalidHttpRequest> {
        let no_request = || InvalidHttpRequest(shorten(text));
        let (method, place) = text.split_once(' ').ok_or_else(no_request)?;
        let (host, path) = place.split_at(place.find('/').ok_or_else(no_request)?);
        // RFC 9110, section 5.6.2: methods are tokens.
        let is_method = !method.is_empty() && !method.contains(|c: char| !c.is_ascii_graphic() || c == '/');
        if !is_method || place.contains(|c: char| c.is_whitespace() || c.is_control()) {
            return Err(no_request());
        }
        Ok(HttpRequest { method: method.into(), path: path.into(), host: host.into() })
    }
}

impl TryFrom<String> for HttpRequest {
    type Error = InvalidHttpRequest;
    fn try_from(text: String) -> Result<HttpRequest, InvalidHttpRequest> {
        text.parse()
    }
}

impl From<HttpRequest> for String {
    fn from(request: HttpRequest) -> String {
        request.to_string()
    }
}

impl fmt::Display for HttpRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}{}", self.method, self.host, self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_parse_into_method_host_and_path() {
        let parts = |text: &str| {
            let request: HttpRequest = text.parse().unwrap();
            assert_eq!(request.to_string(), text);
            [request.method, request.host, request.path]
        };
        assert_eq!(parts("GET /api"), ["GET", "", "/api"]);
        assert_eq!(parts("POST shop.example.com:8080/"), ["POST", "shop.example.com:8080", "/"]);
        assert_eq!(parts("M-SEARCH /a/b?to=/c"), ["M-SEARCH", "", "/a/b?to=/c"]);
        let no_method = ["", "/api", " /api", "GET/x /api"];
        let no_path = ["GET", "GET api", "GET  /api", "GET /a b", "GET /a\n"];
        for wrong in no_method.into_iter().chain(no_path) {
            assert!(wrong.parse::<HttpRequest>().is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn calico_http_conditions_convert_to_patterns() {
        let json = r#"{"methods": ["GET", "*"], "paths": [{"exact": "/a"}, {"prefix": "/b"}]}"#;
        let calls = RequestMatch::from(&serde_json::from_str::<HttpMatch>(json).unwrap());
        assert_eq!(calls.methods.any_of, [Pattern::Exact("GET".into()), Pattern::Any]);
        assert_eq!(calls.paths.any_of, [Pattern::Exact("/a".into()), Pattern::Prefix("/b".into())]);
        assert!(calls.hosts.is_any() && !calls.paths.is_any() && !calls.is_left_to_istio);
    }
}
