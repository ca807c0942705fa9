//! A stand-in for the agent's routing state, for tests of `explain`.

use std::net::IpAddr;

use tartan_api::verb::RouteRow;
use tartan_decide::RoutingState;
use tartan_model::{Cidr, Family, NetworkName, NodeId, Path};

/// Stub routing state: an optional learned route, an optional error that applies to every path, and an optional router
/// whose BGP session is down.
#[derive(Clone, Copy, Default)]
pub(crate) struct StubRoutes {
    pub(crate) learned: Option<&'static str>,
    pub(crate) error: Option<&'static str>,
    pub(crate) router: Option<&'static str>,
}

impl RoutingState for StubRoutes {
    fn is_routed(&self, _: &NodeId) -> bool {
        false
    }

    fn learned_route(&self, to: IpAddr) -> Option<RouteRow> {
        let dst: Cidr = self.learned?.parse().unwrap();
        dst.contains(to).then(|| RouteRow {
            dst,
            via: None,
            dev: None,
            purpose: "learned".into(),
            installed: true,
            next_hops: Vec::new(),
            sources: Vec::new(),
        })
    }

    fn path_error(&self, _: &NodeId, _: &NetworkName, _: Family, _: Option<Path>) -> Option<String> {
        self.error.map(Into::into)
    }

    fn is_dead(&self, _: &NodeId, _: &NetworkName, _: Family, _: Path) -> bool {
        false
    }

    fn missing_router(&self) -> Option<IpAddr> {
        self.router.map(|router| router.parse().unwrap())
    }
}
