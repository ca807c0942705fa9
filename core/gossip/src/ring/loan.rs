//! Loans of single addresses. A pod that moves to another node keeps its address: the new node borrows it from the node that
//! owns the block.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use tartan_model::NetworkName;

use super::message::{Place, RingMessage};
use super::ownership::{Borrowed, Lent};
use super::state::Ring;
use crate::env::{Env, Sender, Writes, pause};
use crate::{Answer, Moment, Output, Refusal};

/// How long a borrower waits for the owner of an address to answer.
const BORROW_TIMEOUT: Moment = Moment::from_secs(5);
/// Maximum number of loan requests from other nodes that can wait for the agent's decision.
const MAX_REQUESTS: usize = 1024;
/// Interval at which an owner checks that its lent addresses are still in use, because a borrower may have lost its state.
const LOAN_CHECK_INTERVAL: Moment = Moment::from_secs(3600);
/// Interval at which a borrower repeats that it returns an address, until the owner acknowledges.
const RETURN_RETRY_INTERVAL: Moment = Moment::from_secs(10);
/// How long a borrowed address may stay unused while its pod is starting.
const UNUSED_LOAN_TIMEOUT: Moment = Moment::from_secs(30);

/// Pending loan requests and the timers for loans.
#[derive(Debug, Default)]
pub(super) struct Loans {
    /// This node's requests to borrow an address, by request id.
    borrow_requests: BTreeMap<u64, BorrowRequest>,
    /// Other nodes' requests that wait for the agent's decision, by request id.
    requests: BTreeMap<u64, Request>,
    /// When to next repeat unacknowledged returns to owners (`reminder`), and when to next check loans with borrowers
    /// (`check`).
    reminder: Option<Moment>,
    check: Option<Moment>,
    /// True if pods with borrowed addresses may have disappeared without notice, as after a reboot.
    must_check_own: bool,
    /// The borrowed addresses that no pod used at the last check, and the time of the next check.
    vacant: BTreeSet<Place>,
    look: Option<Moment>,
}

/// This node's request to borrow an address.
#[derive(Debug)]
struct BorrowRequest {
    ticket: u64,
    network: NetworkName,
    place: Place,
    tries: u32,
    due: Moment,
    until: Moment,
}

/// Another node's request to borrow an address.
#[derive(Debug)]
struct Request {
    from: Sender,
    network: NetworkName,
    place: Place,
}

impl Loans {
    /// Schedules the return of borrowed addresses that no pod uses. It happens once the agent has reported the addresses in
    /// use.
    pub(super) fn check_own(&mut self) {
        self.must_check_own = true;
    }

    pub(super) fn deadline(&self) -> Option<Moment> {
        let borrow_requests = self.borrow_requests.values().map(|wish| wish.due.min(wish.until));
        borrow_requests.chain(self.reminder).chain(self.check).chain(self.look).min()
    }
}

impl Ring {
    /// Reports all existing loans to the agent again, so that it does not assign the lent addresses to local pods.
    pub(crate) fn repeat_loans(&self, env: &mut Env) {
        for (place, lent) in &self.rights.lent {
            if let Some(network) = lent.network.clone() {
                env.report(Output::LoanAsked { loan: lent.question, network, address: place.address });
            }
        }
    }

    /// Reports the loans that a recount discovered in these blocks, so that the agent can assign the remaining addresses.
    pub(crate) fn adopt_loans(
        &mut self,
        network: &NetworkName,
        blocks: &[tartan_model::Cidr],
        env: &mut Env,
    ) {
        for (place, lent) in &mut self.rights.lent {
            if lent.network.is_none() && blocks.iter().any(|block| block.contains(place.address)) {
                lent.network = Some(network.clone());
                env.write(Writes::Now);
                env.report(Output::LoanAsked {
                    loan: lent.question,
                    network: network.clone(),
                    address: place.address,
                });
            }
        }
    }

    /// Returns true if an owner has lent this address to this node.
    pub(crate) fn has_loan(&self, place: Place) -> bool {
        self.rights.borrowed.get(&place).is_some_and(|borrowed| !borrowed.is_returned)
    }

    /// Requests to borrow another node's address for a pod that moves to this node.
    pub(crate) fn borrow(&mut self, ticket: u64, network: NetworkName, place: Place, env: &mut Env) {
        self.recover(place.number, env);
        let now = env.now.moment;
        let wish = BorrowRequest { ticket, network, place, tries: 0, due: now, until: now + BORROW_TIMEOUT };
        self.loans.borrow_requests.insert(env.random.number(), wish);
    }

    /// Starts to return a borrowed address after its pod is gone.
    pub(crate) fn give_back(&mut self, place: Place, env: &mut Env) {
        let unknown = Borrowed { question: 0, is_returned: true };
        self.rights.borrowed.entry(place).or_insert(unknown).is_returned = true;
        self.loans.reminder = Some(env.now.moment);
        env.write(Writes::Now);
    }

    /// Applies the agent's decision on a loan request, and answers the borrower.
    pub(crate) fn lend(&mut self, question: u64, is_granted: bool, env: &mut Env) {
        // Loans that `repeat_loans` reported again have no pending request and need no answer.
        let Some(Request { from, network, place }) = self.loans.requests.remove(&question) else { return };
        // Since the request arrived, this node may have transferred the block number, or lent the address to another node that
        // asked at the same time.
        let is_mine = self.rights.mine.contains(place.number);
        let is_free = self.rights.lent.get(&place).is_none_or(|lent| lent.borrower == from.peer);
        let is_lent = is_granted && is_mine && is_free;
        if is_lent {
            let lent = Lent { borrower: from.peer, question, network: Some(network) };
            self.rights.lent.insert(place, lent);
            env.write(Writes::Durable);
        } else if is_granted && !is_mine {
            env.report(Output::LoanEnded { network, address: place.address });
        }
        env.answer(from, RingMessage::Lent { question, is_granted: is_lent });
    }

    /// Runs the loan timers: repeats unanswered messages, returns unused addresses and checks existing loans.
    pub(super) fn keep_loans(&mut self, env: &mut Env) {
        self.ask_owners(env);
        let now = env.now.moment;
        if self.loans.must_check_own && now >= self.knows_guests_from {
            self.loans.must_check_own = false;
            for (place, borrowed) in &mut self.rights.borrowed {
                borrowed.is_returned |= !self.guests.contains(place);
            }
        }
        self.return_vacant(env);
        let is_free = |borrowed: &Borrowed| borrowed.is_returned;
        if self.loans.reminder.is_none_or(|due| due <= now) {
            self.remind_owners(env);
            let has_more = self.rights.borrowed.values().any(is_free);
            self.loans.reminder = has_more.then_some(now + RETURN_RETRY_INTERVAL);
        }
        if self.loans.check.is_some_and(|due| due <= now) {
            for (place, lent) in &self.rights.lent {
                let question = RingMessage::CheckLoan { question: lent.question, place: *place };
                env.ask(lent.borrower, question, 0);
            }
            self.loans.check = None;
        }
        if self.loans.check.is_none() && !self.rights.lent.is_empty() {
            self.loans.check = Some(now + LOAN_CHECK_INTERVAL);
        }
    }

    /// Returns borrowed addresses to their owners if no pod used them in two consecutive checks. The pod's start was probably
    /// abandoned.
    fn return_vacant(&mut self, env: &mut Env) {
        let now = env.now.moment;
        if now < self.knows_guests_from {
            self.loans.look = None;
            return;
        }
        if self.loans.look.is_some_and(|due| now < due) {
            return;
        }
        let kept = self.rights.borrowed.iter().filter(|(_, borrowed)| !borrowed.is_returned);
        let kept: BTreeSet<Place> = kept.map(|(place, _)| *place).collect();
        let vacant: BTreeSet<Place> = kept.difference(&self.guests).copied().collect();
        let before = mem::replace(&mut self.loans.vacant, vacant);
        for place in before.intersection(&self.loans.vacant).copied().collect::<Vec<_>>() {
            self.give_back(place, env);
        }
        self.loans.look = (!kept.is_empty()).then_some(now + UNUSED_LOAN_TIMEOUT);
    }

    fn ask_owners(&mut self, env: &mut Env) {
        let now = env.now.moment;
        for (question, wish) in self.loans.borrow_requests.extract_if(.., |_, wish| wish.until <= now) {
            let message = format!("the owner of {} does not answer", wish.place.address);
            let answer = Err(Refusal::NoAnswer(message));
            env.report(Output::Answered { ticket: wish.ticket, answer });
            // The owner may still grant the loan after the timeout, so mark the address to be returned.
            let returned = Borrowed { question, is_returned: true };
            self.rights.borrowed.entry(wish.place).or_insert(returned);
            self.loans.reminder = Some(now);
            env.write(Writes::Now);
        }
        for (question, wish) in self.loans.borrow_requests.iter_mut().filter(|(_, wish)| wish.due <= now) {
            let owner = self.table.entry(wish.place.number).owner;
            let (question, network, place) = (*question, wish.network.clone(), wish.place);
            env.ask(owner, RingMessage::Borrow { question, network, place }, wish.tries);
            wish.due = now + pause(wish.tries);
            wish.tries += 1;
        }
    }

    /// Notifies the owners of the addresses that this node returns.
    fn remind_owners(&mut self, env: &mut Env) {
        let (table, me) = (&self.table, self.me);
        // If the block number now belongs to this node or to no node, there is no owner to notify.
        self.rights.borrowed.retain(|place, borrowed| {
            let owner = table.entry(place.number).owner;
            !borrowed.is_returned || owner != me && table.life(&owner).is_some()
        });
        for (place, borrowed) in self.rights.borrowed.iter().filter(|(_, borrowed)| borrowed.is_returned) {
            let owner = self.table.entry(place.number).owner;
            env.ask(owner, RingMessage::Return { question: borrowed.question, place: *place }, 0);
        }
    }

    pub(super) fn hear_borrow(
        &mut self,
        from: Sender,
        question: u64,
        network: NetworkName,
        place: Place,
        env: &mut Env,
    ) {
        let is_mine = self.rights.mine.contains(place.number);
        match self.rights.lent.get(&place) {
            _ if !is_mine => self.recover(place.number, env),
            // A repeated request: the answer was lost, or the borrower has lost its state.
            Some(lent) if lent.borrower == from.peer && lent.question == question => {
                env.answer(from, RingMessage::Lent { question, is_granted: true });
            }
            Some(lent) if lent.borrower != from.peer => {
                env.answer(from, RingMessage::Lent { question, is_granted: false });
            }
            _ if self.loans.requests.len() >= MAX_REQUESTS => env.drops.limit += 1,
            _ => {
                let address = place.address;
                let request = Request { from, network: network.clone(), place };
                if self.loans.requests.insert(question, request).is_none() {
                    env.report(Output::LoanAsked { loan: question, network, address });
                }
            }
        }
    }

    pub(super) fn hear_lent(&mut self, question: u64, is_granted: bool, env: &mut Env) {
        let Some(BorrowRequest { ticket, place, .. }) = self.loans.borrow_requests.remove(&question) else {
            return;
        };
        let answer = if is_granted {
            self.rights.borrowed.insert(place, Borrowed { question, is_returned: false });
            self.loans.vacant.remove(&place);
            env.write(Writes::Now);
            Ok(Answer::Done)
        } else {
            Err(Refusal::InUse(format!("{} is in use on the node that owns its block", place.address)))
        };
        env.report(Output::Answered { ticket, answer });
    }

    pub(super) fn hear_return(&mut self, from: Sender, question: u64, place: Place, env: &mut Env) {
        // The borrower may have given up before the agent decided. End the loan, so that the agent does not keep the address
        // reserved.
        if let Some(Request { network, place, .. }) = self.loans.requests.remove(&question)
            && !self.rights.lent.contains_key(&place)
            && !self.loans.requests.values().any(|other| other.place == place)
        {
            env.report(Output::LoanEnded { network, address: place.address });
        }
        let is_it = |lent: &Lent| {
            let is_known = question == lent.question || question == 0 || lent.question == 0;
            lent.borrower == from.peer && is_known
        };
        if self.rights.lent.get(&place).is_some_and(is_it)
            && let Some(lent) = self.rights.lent.remove(&place)
        {
            env.write(Writes::Now);
            if let Some(network) = lent.network {
                env.report(Output::LoanEnded { network, address: place.address });
            }
        }
        env.answer(from, RingMessage::Returned { place });
    }

    pub(super) fn hear_returned(&mut self, place: Place, env: &mut Env) {
        if self.rights.borrowed.get(&place).is_some_and(|borrowed| borrowed.is_returned) {
            self.rights.borrowed.remove(&place);
            env.write(Writes::Now);
        }
    }

    pub(super) fn hear_check_loan(&mut self, from: Sender, question: u64, place: Place, env: &mut Env) {
        let knows_guests = env.now.moment >= self.knows_guests_from;
        if knows_guests && !self.has_loan(place) && !self.guests.contains(&place) {
            env.answer(from, RingMessage::Return { question, place });
        }
    }
}
