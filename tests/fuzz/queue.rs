//! Properties of what sidecars tell each other about load and slots.

use std::{collections::BTreeMap, time::Duration};

use outrigger::{
    policy::queue::{
        CallerId, Condition, Declined, Leaving, SlotQueue, Waiter,
        wire::{Answer, MESSAGE_LEN, Question},
    },
    types::Mono,
};

/// Reads the input as the value of the header, and as the messages of a link, whose offers go to an instance with two slots.
pub(crate) fn queue_link(input: &[u8]) {
    const LIMIT: u32 = 2;
    let condition = Condition::decode(input);
    assert_eq!(Condition::decode(condition.encode().as_bytes()), condition);
    // Writing shortens a time that is too long.
    let declined = Declined::decode(input).encode();
    assert_eq!(Declined::decode(declined.as_bytes()).encode(), declined);

    let (mut queue, mut tickets, mut now) = (SlotQueue::new(LIMIT, 0), BTreeMap::new(), Mono::ZERO);
    let mut caller = CallerId { service: 1, instance: 0 };
    for &message in input.as_chunks::<MESSAGE_LEN>().0 {
        if let Some((id, answer)) = Answer::decode(message) {
            assert_eq!(Answer::decode(answer.encode(id)), Some((id, answer)));
        }
        let Some(question) = Question::decode(message) else { continue };
        assert_eq!(Question::decode(question.encode()), Some(question));
        let ended = match question {
            Question::Hello(sidecar) => {
                caller.instance = sidecar;
                None
            }
            Question::Ask { .. } => None,
            Question::Offer { id, offer } => {
                let ticket = queue.enqueue(Waiter { caller, offer, address: id }, now);
                tickets.insert(id, ticket).zip(Some(Leaving::Elsewhere))
            }
            Question::Withdraw { id, leaving } => tickets.remove(&id).zip(Some(leaving)),
        };
        ended.into_iter().for_each(|(ticket, leaving)| queue.leave(ticket, leaving, now));
        now = now.after(Duration::from_millis(300));
        queue.tick(now);
        assert!(queue.taken() == LIMIT || (queue.taken() < LIMIT && queue.waiting() == 0));
    }
    tickets.into_values().for_each(|ticket| queue.leave(ticket, Leaving::GaveUp, now));
    assert_eq!((queue.taken(), queue.waiting()), (0, 0));
}
