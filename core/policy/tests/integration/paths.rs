//! Paths that are written to get past a rule, and those that only look so.

use tartan_objects::call::{CallMatch, HttpRequest, Pattern, TextMatch};
use tartan_policy::call::{Call, HttpCall, fits};
use tartan_policy::form::Action;

/// Whether a request fits a rule for everything below `/api` and for `/login`.
fn is_meant(path: &str, action: Action) -> bool {
    let any_of = vec![Pattern::Prefix("/api".into()), Pattern::Exact("/login".into())];
    let asked = CallMatch { paths: TextMatch { any_of, none_of: Vec::new() }, ..CallMatch::default() };
    let request = HttpRequest { method: "GET".into(), path: path.into(), host: String::new() };
    fits(&asked, &Call { http: Some(HttpCall::from(&request)), by_istio: false }, action)
}

#[test]
fn a_path_is_what_a_server_makes_of_it() {
    let meant = [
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
    for path in meant {
        assert!(is_meant(path, Action::Allow) && is_meant(path, Action::Deny), "{path}");
    }
}

#[test]
fn nothing_else_is_opened_by_a_trick() {
    let others = ["/", "/apix", "/public/api", "/API", "/login/x", "/admin?/api", "/admin#/api", "/x;/api"];
    for path in others {
        assert!(!is_meant(path, Action::Allow) && !is_meant(path, Action::Deny), "{path}");
    }
    let tricks = [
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
    for path in tricks {
        // It may be meant, so that a rule that denies holds.
        assert!(!is_meant(path, Action::Allow) && is_meant(path, Action::Deny), "{path:?}");
    }
}
