//! Caches the event loop's authorization answers per connection, and tracks the queries that are still pending.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use tartan_decide::{AnswerLifetime, CacheInvalidation, ProxyAnswer, ProxyQuestion};
use tartan_model::AttachmentKey;

/// Maximum number of cached answers. A full cache is cleared.
const MAX_ANSWERS: usize = 4096;
/// Maximum number of pending queries to the event loop.
const MAX_QUESTIONS: usize = 1000;
/// Number of pending queries that each proxy may have even when [`MAX_QUESTIONS`] is reached.
const GUARANTEED_QUESTIONS: usize = 16;

/// The cache of answers. Its keys ignore the client's port. `W` is the type of a request that waits for an answer.
pub(super) struct Answers<W> {
    known: HashMap<ProxyQuestion, Arc<ProxyAnswer>>,
    /// The waiting requests, by their query and the generation in which it was sent.
    waiting: HashMap<(u64, ProxyQuestion), Vec<W>>,
    /// The cache's generation. It increases with each invalidation.
    generation: u64,
}

/// The result of a cache lookup.
pub(super) enum Lookup<W> {
    /// The answer is cached.
    Answer(W, Arc<ProxyAnswer>),
    /// The request was queued. With `Some(generation)`, the caller must query the event loop. With `None`, the same
    /// query is already pending.
    Waits(Option<u64>),
    /// The request was rejected, because too many queries are pending.
    Overloaded(W),
}

impl<W> Default for Answers<W> {
    fn default() -> Self {
        Answers { known: HashMap::new(), waiting: HashMap::new(), generation: 0 }
    }
}

impl<W> Answers<W> {
    /// Returns the cached answer for a request, or queues the request until the answer arrives.
    pub(super) fn find(&mut self, question: &ProxyQuestion, request: W) -> Lookup<W> {
        let question = without_port(question);
        if let Some(answer) = self.known.get(&question) {
            return Lookup::Answer(request, answer.clone());
        }
        let mut own = self.waiting.keys().filter(|(_, other)| other.proxy == question.proxy);
        let is_full = self.waiting.len() >= MAX_QUESTIONS && own.nth(GUARANTEED_QUESTIONS - 1).is_some();
        match self.waiting.entry((self.generation, question)) {
            Entry::Occupied(mut waiting) => {
                waiting.get_mut().push(request);
                Lookup::Waits(None)
            }
            Entry::Vacant(_) if is_full => Lookup::Overloaded(request),
            Entry::Vacant(waiting) => {
                waiting.insert(vec![request]);
                Lookup::Waits(Some(self.generation))
            }
        }
    }

    /// Handles the answer to a query, and returns the requests that waited for it. The answer is cached if it also
    /// applies to other connections, and there was no invalidation since the query was sent.
    pub(super) fn put(
        &mut self,
        generation: u64,
        question: &ProxyQuestion,
        answer: &Arc<ProxyAnswer>,
    ) -> Vec<W> {
        let question = without_port(question);
        if generation == self.generation && answer.lifetime() != AnswerLifetime::ThisConnection {
            if self.known.len() >= MAX_ANSWERS {
                self.known.clear();
            }
            self.known.insert(question.clone(), answer.clone());
        }
        self.waiting.remove(&(generation, question)).unwrap_or_default()
    }

    /// Removes the cached answers that depend on the changes in `touched`, and starts a new generation.
    pub(super) fn forget(&mut self, touched: &CacheInvalidation) {
        self.generation += 1;
        match touched {
            CacheInvalidation::All => self.known.clear(),
            CacheInvalidation::Addresses(addresses) => self.known.retain(|question, answer| {
                let ends = [question.client, question.server.ip()];
                answer.lifetime() == AnswerLifetime::UntilEndpointsChange
                    && !ends.iter().any(|end| addresses.contains(end))
            }),
        }
    }

    /// Removes the cached answers for a pod's proxy.
    pub(super) fn close(&mut self, pod: &AttachmentKey) {
        self.known.retain(|question, _| question.proxy != *pod);
    }
}

fn without_port(question: &ProxyQuestion) -> ProxyQuestion {
    ProxyQuestion { client_port: 0, ..question.clone() }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn question(pod: &str, client: &str, client_port: u16) -> ProxyQuestion {
        ProxyQuestion {
            proxy: AttachmentKey { container: pod.parse().unwrap(), interface: "eth0".parse().unwrap() },
            client: client.parse().unwrap(),
            is_original_client: false,
            client_port,
            server: "10.244.0.2:80".parse().unwrap(),
            principal: String::new(),
            own_principal: String::new(),
            forwarded_principal: String::new(),
        }
    }

    fn other_account() -> Arc<ProxyAnswer> {
        Arc::new(ProxyAnswer::OtherAccount { account: "shop/web".into() })
    }

    fn is_known(answers: &mut Answers<u8>, question: &ProxyQuestion) -> bool {
        matches!(answers.find(question, 0), Lookup::Answer(..))
    }

    #[test]
    fn requests_with_one_question_wait_for_one_answer() {
        let mut answers = Answers::default();
        let asked = question("web", "10.244.0.7", 40_000);
        assert!(matches!(answers.find(&asked, 1), Lookup::Waits(Some(0))));
        assert!(matches!(answers.find(&question("web", "10.244.0.7", 40_001), 2), Lookup::Waits(None)));
        assert!(matches!(answers.find(&question("web", "10.244.0.8", 40_000), 3), Lookup::Waits(Some(0))));
        assert_eq!(answers.put(0, &asked, &other_account()), [1, 2]);
        assert!(is_known(&mut answers, &question("web", "10.244.0.7", 40_002)));
    }

    #[test]
    fn an_answer_is_not_kept_if_something_has_changed_since_it_was_asked_for() {
        let mut answers = Answers::default();
        let asked = question("web", "10.244.0.7", 40_000);
        answers.find(&asked, 1);
        answers.forget(&CacheInvalidation::All);
        // A request that arrives after the invalidation must not get the answer to the earlier query.
        assert!(matches!(answers.find(&asked, 2), Lookup::Waits(Some(1))));
        assert_eq!(answers.put(0, &asked, &other_account()), [1]);
        assert_eq!(answers.put(1, &asked, &Arc::new(ProxyAnswer::Unknown)), [2]);
        assert!(!is_known(&mut answers, &asked), "the answer Unknown must not be cached");
    }

    #[test]
    fn a_change_invalidates_the_answers_that_depend_on_it() {
        let [one, other] = ["10.244.0.7", "10.244.0.8"].map(|client| question("web", client, 0));
        let by_node = question("web", "10.244.0.0", 0);
        let filled = || {
            let mut answers = Answers::<u8>::default();
            answers.put(0, &one, &other_account());
            answers.put(0, &other, &other_account());
            answers.put(0, &by_node, &Arc::new(ProxyAnswer::OwnNode));
            answers
        };
        let all = [&one, &other, &by_node];
        let left = |mut answers: Answers<u8>| all.map(|question| is_known(&mut answers, question));
        let mut answers = filled();
        answers.forget(&CacheInvalidation::Addresses(BTreeSet::from([one.client])));
        assert_eq!(left(answers), [false, true, false]);
        let mut answers = filled();
        answers.forget(&CacheInvalidation::Addresses(BTreeSet::from([one.server.ip()])));
        assert_eq!(left(answers), [false; 3]);
        let mut answers = filled();
        answers.close(&one.proxy);
        assert_eq!(left(answers), [false; 3]);
        assert_eq!(left(filled()), [true; 3]);
    }

    #[test]
    fn cached_answers_and_pending_queries_are_limited() {
        let mut answers = Answers::default();
        let nth = |n: usize| question("web", &format!("10.244.{}.{}", n / 256, n % 256), 0);
        for n in 0..MAX_QUESTIONS {
            assert!(matches!(answers.find(&nth(n), n), Lookup::Waits(Some(0))));
        }
        assert!(matches!(answers.find(&nth(MAX_QUESTIONS), 7), Lookup::Overloaded(7)));
        assert!(matches!(answers.find(&nth(0), 8), Lookup::Waits(None)));
        assert!(matches!(answers.find(&question("db", "10.244.0.7", 0), 9), Lookup::Waits(Some(0))));
        (0..=MAX_ANSWERS).for_each(|n| drop(answers.put(0, &nth(n), &other_account())));
        assert_eq!(answers.known.len(), 1);
    }
}
