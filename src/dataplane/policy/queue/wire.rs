//! The bytes of conditions, declines and the messages on a link.

use std::time::Duration;

use http::HeaderValue;

use super::{Condition, Declined, Leaving, Level, Load, Refusal, Ticket};
use crate::usual::RequestKind;
use outrigger_types::Priority;

/// Length of each message: its type, three bytes of details, and three numbers of 32 bits in network order.
pub const MESSAGE_LEN: usize = 16;

/// What a caller sends on a link. It chooses each `id`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Question {
    /// The first message. All links of a sidecar name the same number.
    Hello(u64),
    /// Asks for the load that a request of this kind would meet.
    Ask {
        /// Repeated in the answer.
        id: u32,
        /// The kind.
        kind: RequestKind,
    },
    /// Asks for a slot.
    Offer {
        /// Repeated in the answer.
        id: u32,
        /// The request.
        offer: Offer,
    },
    /// Ends an offer, and returns its slot if that was granted and not used.
    Withdraw {
        /// That of the offer.
        id: u32,
        /// Why.
        leaving: Leaving,
    },
}

/// A request that waits at its caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Offer {
    /// Its class.
    pub priority: Priority,
    /// How long it has waited so far.
    pub waited: Duration,
    /// Whether it is a TCP connection, which cannot show a ticket.
    pub is_stream: bool,
    /// Whether it was offered to other instances before.
    pub is_moved: bool,
}

/// What an instance answers. Each `Ask` and each `Offer` gets at most one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// To an `Ask`.
    Load(Load),
    /// To an `Offer`.
    Grant(Ticket),
    /// To either.
    Refuse(Refusal),
}

impl Question {
    /// Returns its bytes.
    pub fn encode(self) -> [u8; MESSAGE_LEN] {
        match self {
            Self::Hello(sidecar) => pack([1, 0, 0, 0], [0, (sidecar >> 32) as u32, sidecar as u32]),
            Self::Ask { id, kind } => pack([2, 0, 0, 0], [id, kind.key(), 0]),
            Self::Offer { id, offer: Offer { priority, waited, is_stream, is_moved } } => {
                pack([3, priority as u8, is_stream.into(), is_moved.into()], [id, micros(waited), 0])
            }
            Self::Withdraw { id, leaving } => {
                pack([4, (leaving == Leaving::GaveUp).into(), 0, 0], [id, 0, 0])
            }
        }
    }

    /// `None` for a message of a later release, which is ignored.
    pub fn decode(bytes: [u8; MESSAGE_LEN]) -> Option<Self> {
        Some(match unpack(bytes) {
            ([1, ..], [_, high, low]) => Self::Hello(u64::from(high) << 32 | u64::from(low)),
            ([2, ..], [id, key, _]) => Self::Ask { id, kind: RequestKind::from_key(key) },
            ([3, priority, is_stream, is_moved], [id, waited, _]) => {
                let priority = Priority::ALL.get(usize::from(priority)).copied().unwrap_or_default();
                let waited = Duration::from_micros(waited.into());
                let offer = Offer { priority, waited, is_stream: is_stream != 0, is_moved: is_moved != 0 };
                Self::Offer { id, offer }
            }
            ([4, 0, ..], [id, ..]) => Self::Withdraw { id, leaving: Leaving::Elsewhere },
            ([4, ..], [id, ..]) => Self::Withdraw { id, leaving: Leaving::GaveUp },
            _ => return None,
        })
    }
}

impl Answer {
    /// Returns the bytes of the answer to the question `id`.
    pub fn encode(self, id: u32) -> [u8; MESSAGE_LEN] {
        match self {
            Self::Load(Load { open, job, is_limited, is_full }) => {
                pack([129, is_limited.into(), is_full.into(), 0], [id, open, micros(job)])
            }
            Self::Grant(Ticket(ticket)) => pack([130, 0, 0, 0], [id, (ticket >> 32) as u32, ticket as u32]),
            Self::Refuse(Refusal::Unfit) => pack([131, 0, 0, 0], [id, 0, 0]),
            Self::Refuse(Refusal::Overload) => pack([131, 1, 0, 0], [id, 0, 0]),
            Self::Refuse(Refusal::QueueFull) => pack([131, 2, 0, 0], [id, 0, 0]),
        }
    }

    /// Returns the ID of the question and its answer. `None` for a message of a later release, which is ignored.
    pub fn decode(bytes: [u8; MESSAGE_LEN]) -> Option<(u32, Self)> {
        let (details, [id, first, second]) = unpack(bytes);
        let answer = match details {
            [129, is_limited, is_full, _] => Self::Load(Load {
                open: first,
                job: Duration::from_micros(second.into()),
                is_limited: is_limited != 0,
                is_full: is_full != 0,
            }),
            [130, ..] => Self::Grant(Ticket(u64::from(first) << 32 | u64::from(second))),
            [131, 1, ..] => Self::Refuse(Refusal::Overload),
            [131, 2, ..] => Self::Refuse(Refusal::QueueFull),
            [131, ..] => Self::Refuse(Refusal::Unfit),
            _ => return None,
        };
        Some((id, answer))
    }
}

impl Condition {
    /// Returns the value of its header.
    #[inline]
    pub fn encode(self) -> HeaderValue {
        const IDLE: [&str; Level::COUNT] =
            ["idle0", "idle1", "idle2", "idle3", "idle4", "idle5", "idle6", "idle7", "idle8", "idle9"];
        match self {
            Self::Wait => const { HeaderValue::from_static("wait") },
            Self::Any => const { HeaderValue::from_static("any") },
            Self::Fit => const { HeaderValue::from_static("fit") },
            Self::Idle(Level(0)) => const { HeaderValue::from_static(IDLE[0]) },
            Self::Idle(Level(level)) => HeaderValue::from_static(IDLE[usize::from(level)]),
            Self::Granted(Ticket(ticket)) => HeaderValue::from(ticket),
        }
    }

    /// Reads that value. One of a later release means [`Self::Wait`].
    #[inline]
    pub fn decode(value: &[u8]) -> Self {
        match value {
            b"any" => Self::Any,
            b"fit" => Self::Fit,
            [b'i', b'd', b'l', b'e', level @ b'0'..=b'9'] => Self::Idle(Level(level - b'0')),
            other => number(other).map_or(Self::Wait, |ticket| Self::Granted(Ticket(ticket))),
        }
    }
}

impl Declined {
    /// Returns the value of its header. A number is the time of [`Self::Busy`] in microseconds.
    pub fn encode(self) -> HeaderValue {
        match self {
            Self::Full => HeaderValue::from_static("full"),
            Self::Unfit => HeaderValue::from_static("unfit"),
            Self::Busy(time) => HeaderValue::from(micros(time)),
        }
    }

    /// Reads that value. One of a later release means [`Self::Unfit`].
    pub fn decode(value: &[u8]) -> Self {
        match value {
            b"full" => Self::Full,
            other => number(other).map_or(Self::Unfit, |time| Self::Busy(Duration::from_micros(time))),
        }
    }
}

fn number(text: &[u8]) -> Option<u64> {
    str::from_utf8(text).ok()?.parse().ok()
}

/// At most 71 minutes.
fn micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}

fn pack(details: [u8; 4], numbers: [u32; 3]) -> [u8; MESSAGE_LEN] {
    let words = [details, numbers[0].to_be_bytes(), numbers[1].to_be_bytes(), numbers[2].to_be_bytes()];
    std::array::from_fn(|at| words[at / 4][at % 4])
}

fn unpack(bytes: [u8; MESSAGE_LEN]) -> ([u8; 4], [u32; 3]) {
    let word = |index: usize| std::array::from_fn(|at| bytes[4 * index + at]);
    (word(0), [1, 2, 3].map(|index| u32::from_be_bytes(word(index))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offer_and_its_grant_have_these_bytes() {
        let waited = Duration::from_micros(258);
        let offer = Offer { priority: Priority::Critical, waited, is_stream: false, is_moved: true };
        let bytes = [3, 2, 0, 1, 0, 0, 0, 7, 0, 0, 1, 2, 0, 0, 0, 0];
        assert_eq!(Question::Offer { id: 7, offer }.encode(), bytes);
        assert_eq!(Question::decode(bytes), Some(Question::Offer { id: 7, offer }));
        let (grant, bytes) =
            (Answer::Grant(Ticket(1 << 32 | 9)), [130, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 1, 0, 0, 0, 9]);
        assert_eq!((grant.encode(7), Answer::decode(bytes)), (bytes, Some((7, grant))));
    }

    #[test]
    fn all_other_messages_round_trip() {
        for question in [
            Question::Hello(u64::MAX - 1),
            Question::Ask { id: 1, kind: RequestKind::CONNECTION },
            Question::Withdraw { id: 2, leaving: Leaving::GaveUp },
            Question::Withdraw { id: 3, leaving: Leaving::Elsewhere },
        ] {
            assert_eq!(Question::decode(question.encode()), Some(question));
        }
        let load = Load { open: 3, job: Duration::from_secs(2), is_limited: true, is_full: false };
        let refusals = [Refusal::Overload, Refusal::QueueFull, Refusal::Unfit].map(Answer::Refuse);
        for answer in refusals.into_iter().chain([Answer::Load(load)]) {
            assert_eq!(Answer::decode(answer.encode(5)), Some((5, answer)));
        }
        let idle = [0, 9].map(|level| Condition::Idle(Level(level)));
        for condition in
            [Condition::Wait, Condition::Any, Condition::Fit, Condition::Granted(Ticket(8)), idle[0], idle[1]]
        {
            assert_eq!(Condition::decode(condition.encode().as_bytes()), condition);
        }
        for declined in [Declined::Full, Declined::Unfit, Declined::Busy(Duration::from_millis(20))] {
            assert_eq!(Declined::decode(declined.encode().as_bytes()), declined);
        }
    }
}
