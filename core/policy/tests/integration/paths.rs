//! Tests path matching against paths crafted to bypass a rule, and against harmless paths that look similar.

use tartan_objects::http::{HttpRequest, Pattern, RequestMatch, TextMatch};
use tartan_policy::form::Action;
use tartan_policy::request::{NormalizedRequest, ProxyRequest, matches_request};

/// Returns true if a request for `path` matches a rule with the prefix `/api` and the exact path `/login`.
fn matches_rule(path: &str, action: Action) -> bool {
    let any_of = vec![Pattern::Prefix("/api".into()), Pattern::Exact("/login".into())];
    let condition =
        RequestMatch { paths: TextMatch { any_of, none_of: Vec::new() }, ..RequestMatch::default() };
    let request = HttpRequest { method: "GET".into(), path: path.into(), host: String::new() };
    matches_request(
        &condition,
        &ProxyRequest { http: Some(NormalizedRequest::from(&request)), by_istio: false },
        action,
    )
}

#[test]
fn paths_are_normalized_before_matching() {
    let equivalent = [
        "/api",
        "/api/",
        "/api/x",
        "//api//x",
        "/api/./x",
        "/api/x/../y",
        "/api/x/..",
        "/%61pi/%78",
        "/api?next=/admin",
        "/api#/admin",
        "/api;v=1/x",
        "/api\\x",
        "/api/100%25",
        "/api/%C3%BC",
        "/login",
        "/login/",
    ];
    for path in equivalent {
        assert!(matches_rule(path, Action::Allow) && matches_rule(path, Action::Deny), "{path}");
    }
}

#[test]
fn crafted_paths_do_not_bypass_rules() {
    let others = ["/", "/apix", "/public/api", "/API", "/login/x", "/admin?/api", "/admin#/api", "/x;/api"];
    for path in others {
        assert!(!matches_rule(path, Action::Allow) && !matches_rule(path, Action::Deny), "{path}");
    }
    let ambiguous = [
        "/api/../admin",
        "/api/x/../../admin",
        "/api//../admin",
        "/api/./../admin",
        "/api/%2e%2e/admin",
        "/api/%2E./admin",
        "/api/..%2fadmin",
        "/api%2f..%2fadmin",
        "/api/%252e%252e/admin",
        "/api/..%252fadmin",
        "/api/..%255cadmin",
        "/api/..\\admin",
        "/api/..%5cadmin",
        "/api/..;/admin",
        "/api/..;v=1/admin",
        "/admin/../api",
        "/../api",
        "/api/%00",
        "/api/\0",
        "/api/%zz",
        "/api/%2",
        "/api/%ff",
        "",
        "*",
        "api",
        "http://example.com/api",
    ];
    for path in ambiguous {
        // An ambiguous path fails closed: it matches deny rules but not allow rules.
        assert!(!matches_rule(path, Action::Allow) && matches_rule(path, Action::Deny), "{path:?}");
    }
}
