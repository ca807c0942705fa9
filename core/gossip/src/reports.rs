//! Per-node reports that are sent only on request. They suit state that changes on all nodes at once, and that only
//! commands read.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use tartan_model::NodeId;

use crate::env::{Sender, pause};
use crate::life::Peer;
use crate::mesh::Mesh;
use crate::wire::Message;
use crate::{Answer, Moment, Output};

/// How long a node collects reports for a waiting user.
const TIMEOUT: Moment = Moment::from_secs(2);
/// The number of members that are asked at the same time. Long reports arrive by TCP, and a node accepts only a limited
/// number of connections.
const WINDOW: usize = 32;
/// A member is asked directly, and then once through other members.
const TRIES: u32 = 2;

/// This node's report, and its open requests for other nodes' reports.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    pub(crate) own: Vec<u8>,
    requests: BTreeMap<u64, Request>,
}

#[derive(Debug)]
struct Request {
    ticket: u64,
    unasked: Vec<(Peer, NodeId)>,
    asked: BTreeMap<Peer, Question>,
    /// Each requested member's report, or `None` if the member has not answered yet.
    reports: BTreeMap<NodeId, Option<Vec<u8>>>,
    until: Moment,
}

#[derive(Debug)]
struct Question {
    node: NodeId,
    tries: u32,
    due: Moment,
}

impl Reports {
    pub(crate) fn deadline(&self) -> Option<Moment> {
        let next =
            |request: &Request| request.asked.values().map(|it| it.due).fold(request.until, Moment::min);
        self.requests.values().map(next).min()
    }

    pub(crate) fn receive(&mut self, from: Peer, request: u64, report: Vec<u8>) {
        if let Some(request) = self.requests.get_mut(&request)
            && let Some(Question { node, .. }) = request.asked.remove(&from)
        {
            request.reports.insert(node, Some(report));
        }
    }
}

impl Mesh {
    /// Starts to collect the reports of `nodes`. Members that are known to have failed are skipped.
    pub(crate) fn request_reports(&mut self, ticket: u64, nodes: &BTreeSet<NodeId>) {
        let running =
            self.members.living().filter_map(|peer| Some((peer, self.ring.table.life(&peer)?.node)));
        let unasked = Vec::from_iter(running.filter(|(_, node)| nodes.contains(node)));
        let reports = unasked.iter().map(|(_, node)| (*node, None)).collect();
        let until = self.env.now.moment + TIMEOUT;
        let request = Request { ticket, unasked, asked: BTreeMap::new(), reports, until };
        self.reports.requests.insert(self.env.random.number(), request);
    }

    /// Sends the report requests that are due, and finishes the collections that are complete or have timed out.
    pub(crate) fn advance_reports(&mut self) {
        let now = self.env.now.moment;
        for (number, mut request) in mem::take(&mut self.reports.requests) {
            request.asked.retain(|_, question| question.tries < TRIES || now < question.due);
            while request.asked.len() < WINDOW
                && let Some((peer, node)) = request.unasked.pop()
            {
                request.asked.insert(peer, Question { node, tries: 0, due: now });
            }
            if request.asked.is_empty() || request.until <= now {
                let answer = Ok(Answer::Reports(request.reports));
                self.env.report(Output::Answered { ticket: request.ticket, answer });
                continue;
            }
            for (peer, question) in request.asked.iter_mut().filter(|(_, question)| question.due <= now) {
                let via = Sender { peer: *peer, is_relayed: question.tries > 0 };
                self.env.reply(via, Message::AskReport(number));
                question.due = now + pause(question.tries);
                question.tries += 1;
            }
            self.reports.requests.insert(number, request);
        }
    }
}
