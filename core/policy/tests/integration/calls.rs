//! What the kernel lets pass, and the answers that proxies get, are together what the reference evaluator says of calls.

use proptest::prelude::*;
use tartan_model::Verdict;
use tartan_oracle::generate::{call, cluster_with_calls, flow};
use tartan_oracle::reference::verdict_of_call;
use tartan_policy::call::{Call, Certificate, HttpCall};

use crate::tables::{Tables, asked, whole, without_early_stages};

/// How many clusters the law is tried on, with 10 calls each: more of them with `TARTAN_POLICY_CASES=100000`.
fn cases() -> u32 {
    std::env::var("TARTAN_POLICY_CASES").map_or(1000, |cases| cases.parse().unwrap())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases()))]

    #[test]
    fn the_kernel_and_then_the_proxy_say_what_the_reference_says(
        cluster in cluster_with_calls().prop_map(without_early_stages),
        questions in prop::collection::vec((flow(), call()), 10),
    ) {
        let book = whole(&cluster, None);
        let tables = Tables::of(&book);
        let questions = questions.iter().filter(|(flow, _)| cluster.exemption(flow).is_none());
        for (flow, (http, account)) in questions {
            let expected = verdict_of_call(&cluster, flow, http.as_ref(), account.as_ref());
            let certificate = account.clone().map_or(Certificate::None, Certificate::Of);
            let call = Call { http: http.as_ref().map(HttpCall::from), by_istio: false };
            let connection = asked(flow);

            let passes = tables.allows(flow);
            let calls = book.calls(&connection, &certificate);
            let (answer, by) = calls.judge(&call);
            let is_allowed = passes && answer == Verdict::Allow;
            prop_assert_eq!(
                is_allowed, expected == Verdict::Allow,
                "{:?} {:?} {:?}: the kernel {}, and then {:?}", flow, http, account, passes, by
            );

            let explained = book.explain_call(&connection, &certificate, &call);
            prop_assert_eq!(explained.verdict, expected, "{:?} {:?} {:?}", flow, call, explained);
            let of_any = book.explain(&connection);
            prop_assert_eq!(of_any.verdict == Verdict::Allow, passes, "{:?} {:?}", flow, of_any);
        }
    }
}
