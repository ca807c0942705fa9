//! The subset of the protobuf messages in `envoy/service/auth/v3/external_auth.proto` and `attribute_context.proto` that the
//! server uses.
//!
//! They are written by hand, so that a build needs no protobuf compiler. The decoder skips fields that are not declared here.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use prost::Message;
use tartan_objects::http::HttpRequest;

use crate::Check;
use crate::forwarded::last_uri;

/// The status code of a denied request (google/rpc/code.proto, `PERMISSION_DENIED`). Envoy then responds with 403.
const DENIED: i32 = 7;
/// The key of the deciding rule in Envoy's dynamic metadata.
const RULE: &str = "rule";
/// The only HTTP header of the checked request that the server reads.
const FORWARDED: &str = "x-forwarded-client-cert";

#[derive(Clone, PartialEq, Message)]
pub(crate) struct CheckRequest {
    #[prost(message, optional, tag = "1")]
    attributes: Option<Attributes>,
}

#[derive(Clone, PartialEq, Message)]
struct Attributes {
    #[prost(message, optional, tag = "1")]
    source: Option<Peer>,
    #[prost(message, optional, tag = "2")]
    destination: Option<Peer>,
    #[prost(message, optional, tag = "4")]
    request: Option<Request>,
}

#[derive(Clone, PartialEq, Message)]
struct Peer {
    #[prost(message, optional, tag = "1")]
    address: Option<Address>,
    #[prost(string, tag = "4")]
    principal: String,
}

#[derive(Clone, PartialEq, Message)]
struct Address {
    #[prost(message, optional, tag = "1")]
    socket: Option<SocketAddress>,
}

#[derive(Clone, PartialEq, Message)]
struct SocketAddress {
    #[prost(string, tag = "2")]
    address: String,
    #[prost(uint32, tag = "3")]
    port: u32,
}

#[derive(Clone, PartialEq, Message)]
struct Request {
    #[prost(message, optional, tag = "2")]
    http: Option<Http>,
}

#[derive(Clone, PartialEq, Message)]
struct Http {
    #[prost(string, tag = "2")]
    method: String,
    #[prost(btree_map = "string, string", tag = "3")]
    headers: BTreeMap<String, String>,
    /// The request path, including the query string.
    #[prost(string, tag = "4")]
    path: String,
    #[prost(string, tag = "5")]
    host: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct CheckResponse {
    #[prost(message, optional, tag = "1")]
    status: Option<Status>,
    /// Dynamic metadata, which Envoy's access log can show.
    #[prost(message, optional, tag = "4")]
    metadata: Option<Struct>,
}

#[derive(Clone, PartialEq, Message)]
struct Status {
    #[prost(int32, tag = "1")]
    code: i32,
}

/// `google.protobuf.Struct`.
#[derive(Clone, PartialEq, Message)]
struct Struct {
    #[prost(btree_map = "string, message", tag = "1")]
    fields: BTreeMap<String, Value>,
}

/// `google.protobuf.Value`, limited to its string variant.
#[derive(Clone, PartialEq, Message)]
struct Value {
    #[prost(string, optional, tag = "3")]
    text: Option<String>,
}

impl CheckResponse {
    /// Returns a response with the verdict and the rule that decided it.
    pub(crate) fn new(is_allowed: bool, rule: String) -> CheckResponse {
        let code = if is_allowed { 0 } else { DENIED };
        let fields = BTreeMap::from([(RULE.to_owned(), Value { text: Some(rule) })]);
        CheckResponse { status: Some(Status { code }), metadata: Some(Struct { fields }) }
    }
}

impl From<CheckRequest> for Check {
    fn from(request: CheckRequest) -> Check {
        let Attributes { source, destination, request } = request.attributes.unwrap_or_default();
        let (source, destination) = (source.unwrap_or_default(), destination.unwrap_or_default());
        let http = request.and_then(|request| request.http);
        let header = http.as_ref().and_then(|http| http.headers.get(FORWARDED));
        Check {
            client: source.socket(),
            server: destination.socket(),
            forwarded: header.map(|header| last_uri(header).to_owned()).unwrap_or_default(),
            principal: source.principal,
            own_principal: destination.principal,
            http: http.map(|Http { method, path, host, .. }| HttpRequest { method, path, host }),
        }
    }
}

impl Peer {
    fn socket(&self) -> Option<SocketAddr> {
        let SocketAddress { address, port } = self.address.as_ref()?.socket.as_ref()?;
        // A dual-stack listener reports IPv4 addresses as IPv4-mapped IPv6 addresses.
        let address = address.parse::<IpAddr>().ok()?.to_canonical();
        Some(SocketAddr::new(address, u16::try_from(*port).ok()?))
    }
}
