//! Checks that the kernel's filtering and the proxy's authorization together give the reference evaluator's verdict for
//! each request.

use proptest::prelude::*;
use tartan_model::Verdict;
use tartan_oracle::generate::{call, cluster_with_mesh, flow};
use tartan_oracle::reference::request_verdict;
use tartan_policy::mesh::{Addressing, Journey};
use tartan_policy::request::{Certificate, NormalizedRequest, ProxyRequest};

use crate::tables::{Tables, engine_flow, load_cluster, without_early_stages};

/// Returns the number of random clusters to test, with 10 requests each. Set `TARTAN_POLICY_CASES=100000` for a longer
/// run.
fn cases() -> u32 {
    std::env::var("TARTAN_POLICY_CASES").map_or(1000, |cases| cases.parse().unwrap())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases()))]

    #[test]
    fn the_kernel_and_then_the_proxy_agree_with_the_reference(
        cluster in cluster_with_mesh().prop_map(without_early_stages),
        requests in prop::collection::vec((flow(), call()), 10),
    ) {
        let book = load_cluster(&cluster, None);
        let tables = Tables::of(&book);
        let requests = requests.iter().filter(|(flow, _)| cluster.exemption(flow).is_none());
        for (flow, (http, account)) in requests {
            let expected = request_verdict(&cluster, flow, http.as_ref(), account.as_ref());
            let certificate = account.clone().map_or(Certificate::None, Certificate::Of);
            let call = ProxyRequest { http: http.as_ref().map(NormalizedRequest::from), by_istio: false };
            let connection = engine_flow(flow);

            let passes = tables.allows(flow);
            let calls = book.request_rules(&connection, &certificate);
            let (answer, by) = calls.evaluate(&call);
            let is_allowed = passes && answer == Verdict::Allow;
            prop_assert_eq!(
                is_allowed, expected == Verdict::Allow,
                "{:?} {:?} {:?}: the kernel {}, and then {:?}", flow, http, account, passes, by
            );

            if call.http.is_some() && account.is_none() {
                let explained = Journey::new(book.engine(), Addressing::Packet, call.http.clone()).explain(&connection);
                prop_assert_eq!(explained.verdict, expected, "{:?} {:?} {:?}", flow, call, explained);
            }
            let without_request = book.explain(&connection);
            prop_assert_eq!(without_request.verdict == Verdict::Allow, passes, "{:?} {:?}", flow, without_request);
        }
    }
}
