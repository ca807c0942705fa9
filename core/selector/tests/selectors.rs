//! Tests of selector parsing: canonical forms, error messages and error positions.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use tartan_selector::{MAX_LENGTH, Selector};

#[test]
fn selectors_print_in_canonical_form() {
    let cases = [
        ("", "all()"),
        (" \t ", "all()"),
        ("all()", "all()"),
        ("all( )", "all()"),
        ("global()", "global()"),
        ("a=='b'", "a == \"b\""),
        ("a == 'say \"b\"'", "a == 'say \"b\"'"),
        ("a != \"it's\"", "a != \"it's\""),
        ("a in {'c','b',\"b\"}", "a in {\"b\", \"c\"}"),
        ("a in {'c',}", "a in {\"c\"}"),
        ("a in {}", "a in {}"),
        ("a notin {'b'}", "a not in {\"b\"}"),
        ("a not in {'b'}", "a not in {\"b\"}"),
        ("a startswith 'b'", "a starts with \"b\""),
        ("a ends  with 'b'", "a ends with \"b\""),
        ("contains contains \"contains\"", "contains contains \"contains\""),
        ("has == 'x' && in in {'in'}", "(has == \"x\" && in in {\"in\"})"),
        ("not not in {'x'}", "not not in {\"x\"}"),
        ("all == 'x'", "all == \"x\""),
        ("has( a )", "has(a)"),
        ("9lives == '9'", "9lives == \"9\""),
        ("projectcalico.org/name == 'x'", "projectcalico.org/name == \"x\""),
        ("!has(a)", "!has(a)"),
        ("!!has(a)", "has(a)"),
        ("!!!has(a)", "!has(a)"),
        ("!(!has(a))", "has(a)"),
        ("has(a) && has(b) || has(c)", "((has(a) && has(b)) || has(c))"),
        ("has(a) || has(b) && has(c)", "(has(a) || (has(b) && has(c)))"),
        ("(((has(a))))", "has(a)"),
        ("!(has(a) && has(b))", "!(has(a) && has(b))"),
    ];
    for (text, canonical) in cases {
        assert_eq!(
            text.parse::<Selector>().map(|selector| selector.to_string()),
            Ok(canonical.into()),
            "{text}"
        );
    }
}

#[test]
fn syntax_errors_report_position_and_cause() {
    let cases = [
        (
            "a",
            "at character 2 of the selector: ==, !=, in, not in, contains, starts with or ends with is expected here",
        ),
        (
            "a = 'b'",
            "at character 3 of the selector: ==, !=, in, not in, contains, starts with or ends with is expected here",
        ),
        ("a == b", "at character 6 of the selector: a quoted string is expected here"),
        ("a == 'b", "at character 6 of the selector: this quote is not closed"),
        (
            "ü == 'b'",
            "at character 1 of the selector: a label, has(), all(), ! or a parenthesis is expected here",
        ),
        ("a == 'ü' b", "at character 10 of the selector: && or || or the end is expected here"),
        ("a in 'b'", "at character 6 of the selector: a set in braces is expected here"),
        (
            "a in {'b' 'c'}",
            "at character 11 of the selector: a quoted string or a closing brace is expected here",
        ),
        ("a in {,}", "at character 7 of the selector: a quoted string or a closing brace is expected here"),
        ("has(a", "at character 6 of the selector: a closing parenthesis is expected here"),
        ("(has(a)", "at character 8 of the selector: a closing parenthesis is expected here"),
        ("has(a))", "at character 7 of the selector: && or || or the end is expected here"),
        (
            "has(a) &&",
            "at character 10 of the selector: a label, has(), all(), ! or a parenthesis is expected here",
        ),
        ("has(a) & has(b)", "at character 8 of the selector: && or || or the end is expected here"),
        (
            "a starts 'b'",
            "at character 3 of the selector: ==, !=, in, not in, contains, starts with or ends with is expected here",
        ),
        ("has(a)\n", "at character 7 of the selector: && or || or the end is expected here"),
    ];
    for (text, error) in cases {
        assert_eq!(text.parse::<Selector>().unwrap_err().to_string(), error, "{text}");
    }
}

#[test]
fn conditions_on_namespaces() {
    let cases = [
        ("all()", "has(in)"),
        ("global()", "!has(in)"),
        ("!global()", "has(in)"),
        ("!all()", "!has(in)"),
        ("a == 'b' && (has(c) || all())", "(ns.a == \"b\" && (has(ns.c) || has(in)))"),
        ("!(a not in {'b'})", "!ns.a not in {\"b\"}"),
        ("a != 'b' || a contains 'c'", "(ns.a != \"b\" || ns.a contains \"c\")"),
    ];
    for (text, expected) in cases {
        let selector: Selector = text.parse().unwrap();
        assert_eq!(selector.on_owner("ns.", "in").to_string(), expected, "{text}");
    }
}

#[test]
fn labels_lists_each_label_once() {
    let text = "a == 'b' && (!has(c) || d not in {'e'}) && a != 'f' && all()";
    let selector: Selector = text.parse().unwrap();
    assert_eq!(selector.labels().into_iter().collect::<Vec<_>>(), ["a", "c", "d"]);
    assert!(Selector::All.labels().is_empty());
}

#[test]
fn and_combines_and_flattens_selectors() {
    let joined = |first: &str, second: &str| {
        let [first, second] = [first, second].map(|text| text.parse::<Selector>().unwrap());
        first.and(second).to_string()
    };
    assert_eq!(joined("all()", "has(a)"), "has(a)");
    assert_eq!(joined("has(a)", "all()"), "has(a)");
    assert_eq!(joined("has(a) && has(b)", "has(c)"), "(has(a) && has(b) && has(c))");
    assert_eq!(joined("has(a)", "has(b) && has(c)"), "(has(a) && has(b) && has(c))");
    assert_eq!(joined("has(a)", "has(b) || has(c)"), "(has(a) && (has(b) || has(c)))");
}

#[test]
fn limits() {
    let error = |text: String| text.parse::<Selector>().unwrap_err().to_string();
    let nested = |depth| "(".repeat(depth) + "has(a)" + &")".repeat(depth);
    assert!(nested(63).parse::<Selector>().is_ok());
    assert_eq!(
        error(nested(64)),
        "at character 65 of the selector: parentheses are nested more than 64 levels deep"
    );
    let label = |length| "a".repeat(length) + " == 'b'";
    assert!(label(512).parse::<Selector>().is_ok());
    assert_eq!(error(label(513)), "at character 1 of the selector: this label is longer than 512 characters");
    assert_eq!(
        error(" ".repeat(MAX_LENGTH + 1)),
        "at character 1 of the selector: the selector is longer than 64 KiB"
    );
    assert!(format!("{}has(a)", "!".repeat(1001)).parse::<Selector>().is_ok());
}
