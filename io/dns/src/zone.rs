//! The zone `tartan.`: containers by their names.

use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use hickory_server::proto::op::{Header, ResponseCode};
use hickory_server::proto::rr::{LowerName, Name, RData, Record, RecordType, TSigResponseContext};
use hickory_server::proto::serialize::binary::{BinDecodable, BinDecoder};
use hickory_server::server::{Request, RequestInfo};
use hickory_server::zone_handler::{
    AuthLookup, AxfrPolicy, LookupControlFlow, LookupError, LookupOptions, LookupRecords, ZoneHandler,
    ZoneType,
};
use tokio::task::spawn_blocking;

use crate::{Directory, NotNow};

/// The zone, with the dots of a full name.
const ZONE: &str = "tartan.";
/// How long clients may keep an address, in seconds: a container that is started again may have another one.
const TTL: u32 = 5;

/// Whether a message asks for a name in the zone.
pub(crate) fn is_about_container(message: &[u8]) -> bool {
    let mut decoder = BinDecoder::new(message);
    let name = Header::read(&mut decoder).and_then(|_| Name::read(&mut decoder)).unwrap_or_default();
    let last = name.iter().next_back().unwrap_or_default();
    last.eq_ignore_ascii_case(ZONE.trim_end_matches('.').as_bytes())
}

/// The zone's handler.
pub(crate) struct ContainerZone {
    origin: LowerName,
    directory: Arc<dyn Directory>,
}

impl ContainerZone {
    pub(crate) fn new(directory: Arc<dyn Directory>) -> ContainerZone {
        let origin = Name::from_ascii(ZONE).unwrap_or_default().into();
        ContainerZone { origin, directory }
    }

    /// Returns the records of a name. An answer without any has no SOA record either, so that no resolver caches it (RFC 2308,
    /// section 5).
    async fn find(
        &self,
        name: &LowerName,
        kind: RecordType,
        request: Option<&RequestInfo<'_>>,
    ) -> Result<AuthLookup, LookupError> {
        let client = request.map(|request| request.src.ip());
        let Some(container) = name.to_ascii().strip_suffix(&format!(".{ZONE}")).map(str::to_owned) else {
            // The zone itself.
            return Ok(AuthLookup::default());
        };
        let directory = self.directory.clone();
        let known = spawn_blocking(move || directory.addresses(&container, client)).await;
        let known = known.unwrap_or(Err(NotNow));
        let addresses = known.map_err(|NotNow| ResponseCode::ServFail)?.ok_or(ResponseCode::NXDomain)?;
        let record = |address: IpAddr| Record::from_rdata(Name::from(name), TTL, RData::from(address));
        let is_asked = |record: &Record| kind == RecordType::ANY || record.record_type() == kind;
        let mut records: Vec<Record> = addresses.into_iter().map(record).filter(is_asked).collect();
        // Many clients only use the first address. Clients choose the ids of their questions by chance, and so the first one.
        let id = request.map_or(0, |request| request.metadata.id);
        let first = usize::from(id) % records.len().max(1);
        records.rotate_left(first);
        Ok(AuthLookup::answers(LookupRecords::Section(records), None))
    }
}

#[async_trait]
impl ZoneHandler for ContainerZone {
    /// hickory turns SERVFAIL into NOERROR for the other types.
    fn zone_type(&self) -> ZoneType {
        ZoneType::External
    }

    fn axfr_policy(&self) -> AxfrPolicy {
        AxfrPolicy::Deny
    }

    fn origin(&self) -> &LowerName {
        &self.origin
    }

    async fn lookup(
        &self,
        name: &LowerName,
        kind: RecordType,
        request: Option<&RequestInfo<'_>>,
        _options: LookupOptions,
    ) -> LookupControlFlow<AuthLookup> {
        LookupControlFlow::Break(self.find(name, kind, request).await)
    }

    async fn search(
        &self,
        request: &Request,
        options: LookupOptions,
    ) -> (LookupControlFlow<AuthLookup>, Option<TSigResponseContext>) {
        let found = match request.request_info() {
            Ok(info) => self.lookup(info.query.name(), info.query.query_type(), Some(&info), options).await,
            Err(error) => LookupControlFlow::Break(Err(error)),
        };
        (found, None)
    }

    async fn nsec_records(
        &self,
        _name: &LowerName,
        _options: LookupOptions,
    ) -> LookupControlFlow<AuthLookup> {
        LookupControlFlow::Break(Ok(AuthLookup::default()))
    }

    fn metrics_label(&self) -> &'static str {
        "tartan"
    }
}
