//! BGP roles (RFC 9234): the relationship between two ASes, which is used to prevent route leaks.

use crate::Asn;
use crate::attribute::Attributes;

/// The role of one side of a session. The discriminants are the values of the BGP Role capability.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Role {
    /// Provides transit to the other side.
    Provider = 0,
    /// A route server, which distributes routes among its clients.
    RouteServer = 1,
    /// A client of a route server.
    RouteServerClient = 2,
    /// Receives transit from the other side.
    Customer = 3,
    /// A lateral peer: each side announces only its own routes and those of its customers.
    Peer = 4,
}

impl Role {
    /// Returns the role that the other side must have.
    pub fn counterpart(self) -> Role {
        match self {
            Role::Provider => Role::Customer,
            Role::RouteServer => Role::RouteServerClient,
            Role::RouteServerClient => Role::RouteServer,
            Role::Customer => Role::Provider,
            Role::Peer => Role::Peer,
        }
    }

    /// Returns true if a route received from a neighbor with this role is a route leak (RFC 9234, section 5).
    pub(crate) fn leaks(self, neighbor: Asn, route: &Attributes) -> bool {
        route.only_to_customer.is_some_and(|asn| match self {
            Role::Customer | Role::RouteServerClient => true,
            Role::Peer => asn != neighbor,
            Role::Provider | Role::RouteServer => false,
        })
    }

    /// Returns true if the route may be advertised to a neighbor with this role.
    pub(crate) fn may_get(self, route: &Attributes) -> bool {
        matches!(self, Role::Customer | Role::RouteServerClient) || route.only_to_customer.is_none()
    }

    /// Returns true if routes received from a neighbor with this role must be marked Only to Customer (OTC).
    pub(crate) fn limits_received(self) -> bool {
        matches!(self, Role::Provider | Role::Peer | Role::RouteServer)
    }

    /// Returns true if routes sent to a neighbor with this role must be marked Only to Customer (OTC).
    pub(crate) fn limits_sent(self) -> bool {
        matches!(self, Role::Customer | Role::Peer | Role::RouteServerClient)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: [Role; 5] =
        [Role::Provider, Role::RouteServer, Role::RouteServerClient, Role::Customer, Role::Peer];

    #[test]
    fn each_role_has_one_counterpart() {
        assert!(ALL.iter().all(|role| role.counterpart().counterpart() == *role));
        assert_eq!(Role::Provider.counterpart(), Role::Customer);
    }

    /// Checks the five rules of RFC 9234, section 5, for three routes: without the OTC attribute, with the neighbor's AS in it,
    /// and with another AS in it.
    #[test]
    fn routes_pass_as_the_rfc_says() {
        let marked =
            |only_to_customer| Attributes { only_to_customer, ..Attributes::own([192, 0, 2, 1].into()) };
        let routes = [None, Some(65002), Some(65003)].map(marked);
        let leaks = ALL.map(|role| routes.each_ref().map(|route| role.leaks(65002, route)));
        let [none, all] = [[false; 3], [false, true, true]];
        assert_eq!(leaks, [none, none, all, all, [false, false, true]]);
        let passed = ALL.map(|role| routes.each_ref().map(|route| role.may_get(route)));
        let [unmarked, any] = [[true, false, false], [true; 3]];
        assert_eq!(passed, [unmarked, unmarked, any, any, unmarked]);
        assert_eq!(ALL.map(Role::limits_received), [true, true, false, false, true]);
        assert_eq!(ALL.map(Role::limits_sent), [false, false, true, true, true]);
    }
}
