//! Answers about connections as long as they hold, and the questions that are on their way to the event loop.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use tartan_decide::{AnswerLifetime, CacheInvalidation, ProxyAnswer, ProxyQuestion};
use tartan_model::AttachmentKey;

/// The most answers that are kept; all go when there are more.
const MOST_ANSWERS: usize = 4096;
/// The most questions on their way, and how many each proxy may ask even then.
const MOST_QUESTIONS: usize = 1000;
const GUARANTEED_QUESTIONS: usize = 16;

/// What is known, whatever the client's port is. `W` is a request that waits for an answer.
pub(super) struct Answers<W> {
    known: HashMap<ProxyQuestion, Arc<ProxyAnswer>>,
    /// Requests by the question that they wait for, and the number that it was asked at.
    waiting: HashMap<(u64, ProxyQuestion), Vec<W>>,
    /// Grows with each change of what answers depend on.
    number: u64,
}

/// What becomes of a request.
pub(super) enum Found<W> {
    /// Its answer is known.
    Answer(W, Arc<ProxyAnswer>),
    /// It waits for an answer. The event loop has to be asked, unless somebody did; the number belongs to the question.
    Waits(Option<u64>),
    /// Too many questions are on their way.
    Surplus(W),
}

impl<W> Default for Answers<W> {
    fn default() -> Self {
        Answers { known: HashMap::new(), waiting: HashMap::new(), number: 0 }
    }
}

impl<W> Answers<W> {
    /// Looks up what is known for a request.
    pub(super) fn find(&mut self, question: &ProxyQuestion, request: W) -> Found<W> {
        let question = without_port(question);
        if let Some(answer) = self.known.get(&question) {
            return Found::Answer(request, answer.clone());
        }
        let mut own = self.waiting.keys().filter(|(_, other)| other.proxy == question.proxy);
        let is_full = self.waiting.len() >= MOST_QUESTIONS && own.nth(GUARANTEED_QUESTIONS - 1).is_some();
        match self.waiting.entry((self.number, question)) {
            Entry::Occupied(mut waiting) => {
                waiting.get_mut().push(request);
                Found::Waits(None)
            }
            Entry::Vacant(_) if is_full => Found::Surplus(request),
            Entry::Vacant(waiting) => {
                waiting.insert(vec![request]);
                Found::Waits(Some(self.number))
            }
        }
    }

    /// Takes in the answer to a question, and returns the requests that waited for it. It is kept if it holds for others, and
    /// nothing has changed since the question was asked.
    pub(super) fn put(&mut self, number: u64, question: &ProxyQuestion, answer: &Arc<ProxyAnswer>) -> Vec<W> {
        let question = without_port(question);
        if number == self.number && answer.lifetime() != AnswerLifetime::ThisConnection {
            if self.known.len() >= MOST_ANSWERS {
                self.known.clear();
            }
            self.known.insert(question.clone(), answer.clone());
        }
        self.waiting.remove(&(number, question)).unwrap_or_default()
    }

    /// Forgets answers that depend on what has changed.
    pub(super) fn forget(&mut self, touched: &CacheInvalidation) {
        self.number += 1;
        match touched {
            CacheInvalidation::All => self.known.clear(),
            CacheInvalidation::Addresses(addresses) => self.known.retain(|question, answer| {
                let ends = [question.client, question.server.ip()];
                answer.lifetime() == AnswerLifetime::UntilEndpointsChange
                    && !ends.iter().any(|end| addresses.contains(end))
            }),
        }
    }

    /// Forgets what the proxy of a pod was answered.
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
        matches!(answers.find(question, 0), Found::Answer(..))
    }

    #[test]
    fn requests_with_one_question_wait_for_one_answer() {
        let mut answers = Answers::default();
        let asked = question("web", "10.244.0.7", 40_000);
        assert!(matches!(answers.find(&asked, 1), Found::Waits(Some(0))));
        assert!(matches!(answers.find(&question("web", "10.244.0.7", 40_001), 2), Found::Waits(None)));
        assert!(matches!(answers.find(&question("web", "10.244.0.8", 40_000), 3), Found::Waits(Some(0))));
        assert_eq!(answers.put(0, &asked, &other_account()), [1, 2]);
        assert!(is_known(&mut answers, &question("web", "10.244.0.7", 40_002)));
    }

    #[test]
    fn an_answer_is_not_kept_if_something_has_changed_since_it_was_asked_for() {
        let mut answers = Answers::default();
        let asked = question("web", "10.244.0.7", 40_000);
        answers.find(&asked, 1);
        answers.forget(&CacheInvalidation::All);
        // A request that comes now does not get an answer of before.
        assert!(matches!(answers.find(&asked, 2), Found::Waits(Some(1))));
        assert_eq!(answers.put(0, &asked, &other_account()), [1]);
        assert_eq!(answers.put(1, &asked, &Arc::new(ProxyAnswer::Unknown)), [2]);
        assert!(!is_known(&mut answers, &asked), "what is unknown may be known the next moment");
    }

    #[test]
    fn a_change_ends_the_answers_that_depend_on_it() {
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
    fn there_are_so_many_answers_and_questions_and_no_more() {
        let mut answers = Answers::default();
        let nth = |n: usize| question("web", &format!("10.244.{}.{}", n / 256, n % 256), 0);
        for n in 0..MOST_QUESTIONS {
            assert!(matches!(answers.find(&nth(n), n), Found::Waits(Some(0))));
        }
        assert!(matches!(answers.find(&nth(MOST_QUESTIONS), 7), Found::Surplus(7)));
        assert!(matches!(answers.find(&nth(0), 8), Found::Waits(None)));
        assert!(matches!(answers.find(&question("db", "10.244.0.7", 0), 9), Found::Waits(Some(0))));
        (0..=MOST_ANSWERS).for_each(|n| drop(answers.put(0, &nth(n), &other_account())));
        assert_eq!(answers.known.len(), 1);
    }
}
