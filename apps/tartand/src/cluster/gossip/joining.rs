//! Finds a mesh to join: sends hellos to other nodes to learn which mesh they are in, and performs a handshake with one
//! member to obtain the mesh secret.
//!
//! A node that is already in a mesh keeps sending hellos, because its peers may have created a separate mesh.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use tartan_gossip::{Charter, MeshId, Sealer};
use tartan_handshake::{Engine, Failure, Identity, Moment, PasswordKeys};
use tartan_model::NodeId;
use zeroize::Zeroizing;

use crate::cluster::gossip::admission::{Datagram, Secret, drain_outputs, engine, peer, secret_wrapping_key};
use crate::cluster::gossip::hello::{DecodeError, Hello, Welcome};

/// Interval between hellos to a contact: short while this node is joining a mesh, and long otherwise.
const JOINING_HELLO_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_HELLO_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum numbers of contacts that the user has specified, and of contacts that were discovered.
const MAX_NAMED_CONTACTS: usize = 64;
const MAX_DISCOVERED_CONTACTS: usize = 32;
/// Timeout for a handshake including delivery of the secret, and the delay before a failed contact is tried again.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long a contact's answer is considered current.
const ANSWER_VALIDITY: Duration = Duration::from_secs(30);
/// When two single-node meshes meet, how long the older one waits for the younger one to join it.
const MERGE_DELAY: Duration = Duration::from_secs(5);

/// Sends hellos to other nodes, and performs a handshake with one of them at a time.
pub(super) struct Joiner {
    node: NodeId,
    identity: Identity,
    contacts: BTreeMap<SocketAddr, Contact>,
    attempt: Option<Attempt>,
}

/// A node to which this node sends hellos.
#[derive(Default)]
struct Contact {
    /// True if the user specified this contact. Other contacts were discovered by a message that this node could not
    /// decrypt. They get one hello, and further hellos only while they answer.
    is_named: bool,
    was_asked: bool,
    ask_at: Moment,
    answer: Option<Answer>,
    /// The reason why the last handshake with this contact failed, and the earliest time for the next one.
    failure: Option<(Failure, Moment)>,
}

/// A contact's latest answer to a hello.
struct Answer {
    meeting: Result<Welcome, DecodeError>,
    /// The times at which this same answer was first and last received.
    since: Moment,
    last: Moment,
}

/// A handshake in progress with a mesh member.
struct Attempt {
    contact: SocketAddr,
    member: NodeId,
    charter: Charter,
    engine: Engine,
    until: Moment,
}

/// A failed handshake with a mesh member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Refusal {
    contact: SocketAddr,
    reason: Failure,
    at: Moment,
}

/// The result of a successful handshake: the data that this node needs to join the mesh.
pub(super) struct Admitted {
    pub(super) charter: Charter,
    /// The address of the member that admitted this node.
    pub(super) contact: SocketAddr,
    pub(super) secret: Secret,
}

impl Joiner {
    pub(super) fn new(node: NodeId, identity: Identity) -> Joiner {
        Joiner { node, identity, contacts: BTreeMap::new(), attempt: None }
    }

    /// Adds contacts that the user has specified.
    pub(super) fn add_contacts(&mut self, addresses: impl IntoIterator<Item = SocketAddr>) {
        for address in addresses {
            if self.count(true) < MAX_NAMED_CONTACTS {
                self.contacts.entry(address).or_default().is_named = true;
            }
        }
    }

    /// Schedules an immediate hello to these addresses and clears their failures: the user may have fixed the cause.
    pub(super) fn retry_contacts(&mut self, addresses: &[SocketAddr]) {
        self.add_contacts(addresses.iter().copied());
        let selected = self.contacts.iter_mut().filter(|(address, _)| addresses.contains(address));
        selected.for_each(|(_, contact)| (contact.failure, contact.ask_at) = (None, Moment::ZERO));
    }

    /// Adds the sender of a message that this node could not decrypt as a contact, because it may be in another mesh.
    pub(super) fn add_discovered_contact(&mut self, address: SocketAddr) {
        if self.count(false) < MAX_DISCOVERED_CONTACTS {
            self.contacts.entry(address).or_default();
        }
    }

    fn count(&self, is_named: bool) -> usize {
        self.contacts.values().filter(|contact| contact.is_named == is_named).count()
    }

    /// Records an answer to a hello. Returns false if this node sent no hello to `from`.
    pub(super) fn record_answer(
        &mut self,
        from: SocketAddr,
        meeting: Result<Welcome, DecodeError>,
        now: Moment,
    ) -> bool {
        let Some(contact) = self.contacts.get_mut(&from).filter(|contact| contact.was_asked) else {
            return false;
        };
        let before = contact.answer.take().filter(|before| before.is_fresh(now) && before.meeting == meeting);
        let since = before.map_or(now, |before| before.since);
        contact.answer = Some(Answer { meeting, since, last: now });
        true
    }

    /// Removes and returns the contacts that answered that they are in `mesh`. They need no more hellos.
    pub(super) fn take_members_of(&mut self, mesh: MeshId) -> Vec<SocketAddr> {
        let is_met = |_: &SocketAddr, contact: &mut Contact| {
            let meeting = contact.answer.as_ref().map(|answer| &answer.meeting);
            matches!(meeting, Some(Ok(welcome)) if welcome.charter.id == mesh)
        };
        self.contacts.extract_if(.., is_met).map(|(address, _)| address).collect()
    }

    /// Returns each contact's recent answer, if it has one.
    pub(super) fn recent_answers(
        &self,
        now: Moment,
    ) -> impl Iterator<Item = (SocketAddr, Result<&Welcome, DecodeError>)> {
        let answers = self.contacts.iter().filter_map(|(to, contact)| Some((to, contact.answer.as_ref()?)));
        let fresh = answers.filter(move |(_, answer)| answer.is_fresh(now));
        fresh.map(|(address, answer)| (*address, answer.meeting.as_ref().map_err(|strange| *strange)))
    }

    /// Selects a member to start a handshake with. A node without a mesh (`own` is `None`) accepts any member.
    ///
    /// Otherwise the node must abandon its mesh. It does so only if the member is in `leaves`, which the user
    /// requested, or if it is the mesh's only node. If two single-node meshes meet, the younger one is abandoned first.
    pub(super) fn choose(
        &self,
        own: Option<(&Charter, bool)>,
        leaves: &[SocketAddr],
        now: Moment,
    ) -> Option<(SocketAddr, Welcome)> {
        if self.attempt.is_some() {
            return None;
        }
        let gives_way = |address: &SocketAddr, other: &Charter, since: Moment| match own {
            None => true,
            Some((own, _)) if own.id == other.id => false,
            Some(_) if leaves.contains(address) => true,
            Some((own, may_give_way)) => {
                let is_younger = (own.founded_ms, own.id) > (other.founded_ms, other.id);
                may_give_way && (is_younger || now >= since + MERGE_DELAY)
            }
        };
        let member = |(address, contact): (&SocketAddr, &Contact)| {
            let answer = contact.answer.as_ref().filter(|answer| answer.is_fresh(now))?;
            let welcome = answer.meeting.as_ref().ok()?;
            let is_backing_off = contact.failure.is_some_and(|(_, until)| now < until);
            let is_ready = !is_backing_off && gives_way(address, &welcome.charter, answer.since);
            is_ready.then(|| (contact.failure.is_some(), *address, welcome.clone()))
        };
        // Prefer a contact with which no handshake has failed.
        let best = self.contacts.iter().filter_map(member).min_by_key(|(has_failed, ..)| *has_failed);
        best.map(|(_, address, welcome)| (address, welcome))
    }

    /// Starts a handshake with a member. `seed` must be random.
    pub(super) fn begin(
        &mut self,
        (contact, welcome): (SocketAddr, Welcome),
        passwords: PasswordKeys,
        seed: [u8; 32],
        now: Moment,
    ) {
        let ((member, key), charter) = (welcome.sender(), welcome.charter);
        if let Some(mut engine) = engine(self.node, &self.identity, charter.id, passwords, seed, now) {
            engine.set_peer(member, Some(peer(Some(contact), key)), now);
            self.attempt = Some(Attempt { contact, member, charter, engine, until: now + HANDSHAKE_TIMEOUT });
        }
    }

    /// Handles a handshake datagram. Returns false if this node has no handshake in progress with the sender.
    pub(super) fn receive(&mut self, from: SocketAddr, datagram: &[u8], now: Moment) -> bool {
        let Some(attempt) = self.attempt.as_mut().filter(|attempt| attempt.contact == from) else {
            return false;
        };
        attempt.engine.receive(from, datagram, now);
        true
    }

    /// Decrypts the message that carries the mesh secret, which completes the handshake.
    pub(super) fn open(&mut self, letter: &[u8]) -> Option<Admitted> {
        let attempt = self.attempt.as_ref()?;
        let protection = attempt.engine.protection(&attempt.member);
        let agreements = [protection.send, protection.accept].into_iter().flatten();
        let keys: Vec<Secret> =
            agreements.map(|agreement| secret_wrapping_key(&agreement.keys.receive.sleeve)).collect();
        if keys.is_empty() {
            return None;
        }
        // A zero seed is safe: the seed is used only for encryption, and this `Sealer` only decrypts.
        let secret = Zeroizing::new(Sealer::new(keys, [0; 32]).open(letter)?);
        let secret = Secret::new(secret.as_slice().try_into().ok()?);
        let Attempt { contact, charter, .. } = self.attempt.take()?;
        Some(Admitted { charter, contact, secret })
    }

    /// Runs expired timers and returns the datagrams to send. `mesh` is this node's current mesh, if any.
    pub(super) fn advance(&mut self, mesh: Option<MeshId>, now: Moment) -> Vec<Datagram> {
        let mut datagrams = self.advance_handshake(now);
        self.contacts.retain(|_, contact| {
            let answers = contact.answer.as_ref().is_some_and(|answer| answer.is_fresh(now));
            contact.is_named || answers || !contact.was_asked || now < contact.ask_at
        });
        let hello = Hello::new(self.node, self.identity.public(), mesh).encode();
        // Send hellos often during a handshake too: each hello makes the member resend the encrypted secret.
        let pause = if mesh.is_none() || self.attempt.is_some() {
            JOINING_HELLO_INTERVAL
        } else {
            IDLE_HELLO_INTERVAL
        };
        for (address, contact) in &mut self.contacts {
            if now >= contact.ask_at {
                (contact.was_asked, contact.ask_at) = (true, now + pause);
                datagrams.push((*address, hello.clone()));
            }
        }
        datagrams
    }

    fn advance_handshake(&mut self, now: Moment) -> Vec<Datagram> {
        let Some(attempt) = &mut self.attempt else { return Vec::new() };
        if attempt.engine.due(now).is_some_and(|due| due <= now) {
            attempt.engine.tick(now);
        }
        let (datagrams, _) = drain_outputs(&mut attempt.engine, now);
        let failure = attempt.engine.report().find_map(|report| report.failure);
        let failure = failure.or((now >= attempt.until).then_some(Failure::NoAnswer));
        if let Some(failure) = failure {
            if let Some(contact) = self.contacts.get_mut(&attempt.contact) {
                contact.failure = Some((failure, now + RETRY_DELAY));
            }
            self.attempt = None;
        }
        datagrams
    }

    /// Returns the time at which [`Joiner::advance`] must next be called.
    pub(super) fn due(&self, now: Moment) -> Option<Moment> {
        let hellos = self.contacts.values().map(|contact| contact.ask_at).min();
        let attempt = self.attempt.as_ref();
        let handshake = attempt.and_then(|attempt| attempt.engine.due(now));
        [hellos, handshake, attempt.map(|attempt| attempt.until)].into_iter().flatten().min()
    }

    /// Returns a recent handshake failure with any contact whose address passes the filter.
    pub(super) fn refusal(
        &self,
        matches_address: impl Fn(&SocketAddr) -> bool,
        now: Moment,
    ) -> Option<Refusal> {
        self.contacts.iter().filter(|(address, _)| matches_address(address)).find_map(|(address, contact)| {
            let (reason, until) = contact.failure.filter(|(_, until)| now < *until + ANSWER_VALIDITY)?;
            Some(Refusal { contact: *address, reason, at: until.saturating_sub(RETRY_DELAY) })
        })
    }

    /// Returns true if retrying is pointless: after the time `since`, at least one of `contacts` has rejected this
    /// node's password, and the rest have not answered.
    pub(super) fn is_hopeless(&self, contacts: &[SocketAddr], since: Moment, now: Moment) -> bool {
        let refuses = |contact: &SocketAddr| {
            let refusal = self.refusal(|address| address == contact, now);
            refusal.is_some_and(|refusal| refusal.reason == Failure::WrongPassword && refusal.at >= since)
        };
        let is_silent = |contact: &SocketAddr| {
            let answer = self.contacts.get(contact).and_then(|contact| contact.answer.as_ref());
            now >= since + HANDSHAKE_TIMEOUT && answer.is_none_or(|answer| answer.last < since)
        };
        contacts.iter().any(refuses) && contacts.iter().all(|contact| refuses(contact) || is_silent(contact))
    }

    /// Returns a message that explains why this node has not joined a mesh yet.
    pub(super) fn wait_reason(&self, now: Moment) -> String {
        match self.refusal(|_| true, now) {
            Some(refusal) => refusal.to_string(),
            None if self.contacts.is_empty() => {
                "no name in `peers` resolves to an address; correct it in tartand.toml".into()
            }
            None => {
                let addresses: Vec<String> = self.contacts.keys().map(ToString::to_string).collect();
                let advice = "check the address (`peers` in tartand.toml), start its agent, or allow UDP and TCP to that port";
                format!("no member of the mesh answers at {}; {advice}", addresses.join(", "))
            }
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Refusal { contact, reason, .. } = self;
        match reason {
            Failure::NoAnswer => {
                write!(f, "the member at {contact} did not complete the handshake; see the log of its agent")
            }
            Failure::WrongPassword => {
                let advice = "copy the password file of a member to this node";
                write!(f, "the member at {contact} refuses this node: wrong password; {advice}")
            }
            _ => write!(f, "the member at {contact} refuses this node: {reason}"),
        }
    }
}

impl Answer {
    fn is_fresh(&self, now: Moment) -> bool {
        now < self.last + ANSWER_VALIDITY
    }
}

#[cfg(test)]
mod tests {
    use tartan_handshake::{FIRST_BYTE, PasswordFile};

    use super::*;
    use crate::cluster::gossip::admission::Admission;
    use crate::cluster::gossip::hello::HELLO;

    const MESH: MeshId = MeshId([7; 16]);
    const SECRET: [u8; 32] = [9; 32];
    const STEP: Duration = Duration::from_millis(10);

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 16])
    }

    fn address(number: u8) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, number], 8474))
    }

    fn charter(id: MeshId, founded_ms: u64) -> Charter {
        Charter { id, founder: "n1".parse().unwrap(), founded_ms }
    }

    fn passwords(text: &[u8]) -> PasswordKeys {
        let file = PasswordFile::parse(text).unwrap();
        PasswordKeys::derive(&file, &MESH.to_string().parse().unwrap()).unwrap()
    }

    /// A joining node and the mesh member that it contacts.
    struct Pair {
        joiner: Joiner,
        passwords: PasswordKeys,
        admission: Admission,
        welcome: Welcome,
        /// The number of messages with the encrypted secret that the test still has to drop.
        lost_letters: usize,
        now: Moment,
    }

    impl Pair {
        fn new(of_newcomer: &[u8], of_member: &[u8]) -> Pair {
            let identities = [1, 2].map(|number| Identity::new([number; 32]));
            let [member, newcomer] = identities;
            let now = Moment::from_secs(1);
            let engine = engine(node(1), &member, MESH, passwords(of_member), [1; 32], now).unwrap();
            let mut joiner = Joiner::new(node(2), newcomer);
            joiner.add_contacts([address(1)]);
            Pair {
                joiner,
                passwords: passwords(of_newcomer),
                admission: Admission::new(engine, Secret::new(SECRET)),
                welcome: Welcome::new(node(1), member.public(), charter(MESH, 1)),
                lost_letters: 0,
                now,
            }
        }

        /// Exchanges messages for `seconds` of simulated time, or until the joining node is admitted.
        fn run(&mut self, seconds: u64) -> Option<Admitted> {
            let end = self.now + Duration::from_secs(seconds);
            while self.now < end {
                self.now += STEP;
                if let Some(member) = self.joiner.choose(None, &[], self.now) {
                    self.joiner.begin(member, self.passwords.clone(), [2; 32], self.now);
                }
                let mut letters = Vec::new();
                for (to, datagram) in self.joiner.advance(None, self.now) {
                    assert_eq!(to, address(1));
                    if datagram[0] != HELLO {
                        self.admission.receive(address(2), &datagram, self.now);
                        continue;
                    }
                    let (newcomer, key) = Hello::decode(&datagram).unwrap().sender();
                    assert!(self.admission.expect(address(2), newcomer, key, self.now));
                    assert!(self.joiner.record_answer(address(1), Ok(self.welcome.clone()), self.now));
                    letters.extend(self.admission.sealed_secret(&newcomer));
                }
                for (to, datagram) in self.admission.advance(self.now) {
                    assert_eq!(to, address(2));
                    if datagram[0] == FIRST_BYTE {
                        self.joiner.receive(address(1), &datagram, self.now);
                    } else {
                        letters.push((to, datagram));
                    }
                }
                for (_, letter) in letters {
                    if self.lost_letters > 0 {
                        self.lost_letters -= 1;
                    } else if let Some(admitted) = self.joiner.open(&letter) {
                        return Some(admitted);
                    }
                }
            }
            None
        }
    }

    #[test]
    fn a_newcomer_with_the_password_gets_the_secret_although_messages_are_lost() {
        let mut pair = Pair::new(b"correct horse", b"correct horse");
        pair.lost_letters = 2;
        let admitted = pair.run(10).unwrap();
        assert_eq!(*admitted.secret, SECRET);
        assert_eq!((admitted.contact, admitted.charter), (address(1), charter(MESH, 1)));
    }

    #[test]
    fn a_newcomer_with_a_wrong_password_is_not_admitted() {
        let mut pair = Pair::new(b"battery staple", b"correct horse");
        let is_hopeless = |pair: &Pair, contacts: &[u8], since| {
            let contacts: Vec<SocketAddr> = contacts.iter().map(|number| address(*number)).collect();
            pair.joiner.is_hopeless(&contacts, since, pair.now)
        };
        assert!(!is_hopeless(&pair, &[1], Moment::ZERO));
        assert!(pair.run(10).is_none());
        assert!(is_hopeless(&pair, &[1], Moment::ZERO));
        assert!(!is_hopeless(&pair, &[1], pair.now + STEP), "the user may have fixed the cause");
        assert!(is_hopeless(&pair, &[1, 2], Moment::ZERO), "the second contact does not answer");
        let just_now = pair.joiner.refusal(|_| true, pair.now).unwrap().at;
        assert!(!is_hopeless(&pair, &[1, 2], just_now), "the second contact may still answer");
        assert!(!is_hopeless(&pair, &[2], Moment::ZERO) && !is_hopeless(&pair, &[], Moment::ZERO));
        // The worker adds the configured peers again after each DNS lookup. That must not clear the failure.
        pair.joiner.add_contacts([address(1)]);
        let obstacle = pair.joiner.wait_reason(pair.now);
        assert!(obstacle.contains("wrong password"), "{obstacle}");
        pair.joiner.retry_contacts(&[address(1)]);
        assert!(pair.joiner.refusal(|_| true, pair.now).is_none());
    }

    #[test]
    fn pending_newcomers_are_limited_and_expire() {
        let mut admission = Pair::new(b"a", b"a").admission;
        let key = Identity::new([3; 32]).public();
        let mut expect = |number, now| admission.expect(address(3), node(number), key, now);
        assert!((0..64).all(|number| expect(number, Moment::ZERO)));
        assert!(!expect(64, Moment::ZERO) && expect(0, Moment::ZERO));
        admission.advance(Moment::from_secs(10));
        assert!(admission.expect(address(3), node(64), key, Moment::from_secs(10)));
    }

    #[test]
    fn the_younger_of_two_single_node_meshes_is_abandoned_first() {
        let mut joiner = Joiner::new(node(2), Identity::new([2; 32]));
        joiner.add_contacts([address(1)]);
        joiner.advance(Some(MESH), Moment::ZERO);
        let other = Welcome::new(node(1), Identity::new([1; 32]).public(), charter(MeshId([8; 16]), 5));
        assert!(
            !joiner.record_answer(address(3), Ok(other.clone()), Moment::ZERO),
            "no hello was sent there"
        );
        assert!(joiner.record_answer(address(1), Ok(other), Moment::ZERO));
        let gives_way = |founded_ms, may_give_way, leaves: &[SocketAddr], now| {
            let own = charter(MESH, founded_ms);
            joiner.choose(Some((&own, may_give_way)), leaves, now).is_some()
        };
        assert!(gives_way(6, true, &[], Moment::ZERO));
        assert!(!gives_way(4, true, &[], Moment::ZERO));
        assert!(gives_way(4, true, &[], MERGE_DELAY), "the younger mesh did not join in time");
        assert!(!gives_way(6, false, &[], MERGE_DELAY), "the mesh has other nodes");
        assert!(gives_way(4, false, &[address(1)], Moment::ZERO), "the user asked for it");
        assert!(joiner.take_members_of(MESH).is_empty());
        assert_eq!(joiner.take_members_of(MeshId([8; 16])), [address(1)]);
    }

    #[test]
    fn retrying_a_contact_sends_a_hello_immediately() {
        let mut joiner = Joiner::new(node(2), Identity::new([2; 32]));
        joiner.add_contacts([address(1)]);
        assert_eq!(joiner.advance(Some(MESH), Moment::ZERO).len(), 1);
        assert!(joiner.advance(Some(MESH), STEP).is_empty());
        joiner.retry_contacts(&[address(1)]);
        assert_eq!(joiner.advance(Some(MESH), STEP).len(), 1);
    }

    #[test]
    fn a_discovered_contact_gets_one_hello_unless_it_answers() {
        let mut joiner = Joiner::new(node(2), Identity::new([2; 32]));
        joiner.add_discovered_contact(address(1));
        let mut asked = |seconds| joiner.advance(Some(MESH), Moment::from_secs(seconds)).len();
        assert_eq!([0, 10, 20].map(&mut asked), [1, 0, 0]);
    }
}
