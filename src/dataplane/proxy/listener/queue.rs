//! The instance's end of a link: tells a caller the load of the application, and grants slots to its waiting requests
//! (ADR 0085, 0086). `upstream/link.rs` is the other end.

use std::{future::poll_fn, net::SocketAddr, pin::pin, rc::Rc, sync::Arc, time::Duration};

use rustc_hash::FxHashMap;
use tokio::sync::Notify;

use super::tls::Identified;
use crate::{
    context::{Worker, security::Caller, slots::caller_id, sweeper::ConnectionPermission},
    upstream::link::wire::Wire,
};
use outrigger_policy::{
    authz::{Action, EnforcementMode},
    queue::{
        CallerId, Refusal, Ticket, Verdict,
        wire::{Answer, Offer, Question},
    },
};
use outrigger_rt::clock;
use outrigger_snapshot::{InboundApp, Mailbox, Place};
use outrigger_types::Direction;

/// A caller sends something more often, or closes its link.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// More offers than the queue takes and any application runs. The caller has forgotten to withdraw them.
const MAX_OFFERS: usize = 100_000;

/// Serves a link until it closes, which ends its offers. It closes when this sidecar drains, and when a grant is not used: the
/// caller may have stopped, and each of its offers would then hold a slot in turn.
pub(super) async fn serve(worker: &Worker, client: Identified, peer: SocketAddr) {
    let Identified { stream, caller: Some(caller), .. } = client else { return };
    let abort = Rc::<Notify>::default();
    worker.sweeper.watch_opaque(&abort, ConnectionPermission::new(Some(Rc::clone(&caller)), peer.ip()));
    let (id, mailbox) = (caller_id(Some(&caller), peer.ip()), Arc::<Mailbox>::default());
    let mut link = Link { worker, caller, id, mailbox: Arc::clone(&mailbox), offers: FxHashMap::default() };
    let mut wire = Wire::new(stream);
    let mut idle = pin!(tokio::time::sleep(IDLE_TIMEOUT));
    let (mut aborted, mut drained) =
        (pin!(abort.notified()), pin!(worker.wait_for_drain(Direction::Inbound)));
    while link.offers.len() < MAX_OFFERS {
        tokio::select! {
            biased;
            () = &mut aborted => return,
            () = &mut drained => return,
            verdicts = mailbox.receive() => for (id, verdict) in verdicts {
                match verdict {
                    Verdict::Expired if link.offers.contains_key(&id) => return,
                    verdict => wire.unsent.extend(link.announce(id, verdict).iter().flat_map(|one| one.encode(id))),
                }
            },
            message = poll_fn(|cx| wire.poll_message(cx)) => {
                let Ok(message) = message else { return };
                idle.as_mut().reset(clock::instant(clock::now().after(IDLE_TIMEOUT)));
                if let Some((id, answer)) = Question::decode(message).and_then(|question| link.answer(question)) {
                    wire.unsent.extend(answer.encode(id));
                }
            }
            () = &mut idle => return,
        }
    }
}

struct Link<'a> {
    worker: &'a Worker,
    caller: Rc<Caller>,
    id: CallerId,
    mailbox: Arc<Mailbox>,
    offers: FxHashMap<u32, (Place, Offer)>,
}

impl Link<'_> {
    /// Returns the answer that is known at once, with the ID of its question.
    fn answer(&mut self, question: Question) -> Option<(u32, Answer)> {
        let application = &self.worker.snapshot.peek().inbound;
        match question {
            Question::Hello(sidecar) => self.id.instance = sidecar,
            Question::Ask { id, kind } if self.may_serve(application, None) => {
                return Some((id, Answer::Load(application.load(kind))));
            }
            Question::Offer { id, offer } if self.may_serve(application, Some(offer)) => {
                let Some(slots) = application.cluster.live.slots() else {
                    return Some((id, Answer::Grant(Ticket::NONE)));
                };
                self.offers.insert(id, (slots.enqueue(self.id, offer, &self.mailbox, id), offer));
            }
            Question::Ask { id, .. } | Question::Offer { id, .. } => {
                return Some((id, Answer::Refuse(Refusal::Unfit)));
            }
            Question::Withdraw { id, leaving } => {
                if let Some((mut place, _)) = self.offers.remove(&id) {
                    place.leaving = leaving;
                }
            }
        }
        None
    }

    /// Returns what the caller is told about its offer `id`. Rules and health may have changed while it waited.
    fn announce(&mut self, id: u32, verdict: Verdict) -> Option<Answer> {
        let (_, offer) = self.offers.get(&id)?;
        let refusal = match verdict {
            Verdict::Granted(ticket)
                if self.may_serve(&self.worker.snapshot.peek().inbound, Some(*offer)) =>
            {
                return Some(Answer::Grant(ticket));
            }
            Verdict::Granted(_) | Verdict::Expired => Refusal::Unfit,
            Verdict::Refused(refusal) => refusal,
        };
        self.offers.remove(&id);
        Some(Answer::Refuse(refusal))
    }

    /// Whether the rules may allow the caller what it offers, or anything at all, and the application can serve it.
    fn may_serve(&self, application: &InboundApp, offer: Option<Offer>) -> bool {
        let (rules, caller) = (&application.authz, Some(&self.caller.id));
        let port = application.port_for(None);
        let may_connect = || {
            application.allows_raw_tcp(caller) && rules.decide_connection(caller, port).action != Action::Deny
        };
        let is_allowed = match offer {
            _ if rules.allows_all() || rules.mode() == EnforcementMode::Audit => true,
            Some(Offer { is_stream: true, .. }) => may_connect(),
            Some(_) => rules.may_allow_requests(caller, port),
            None => may_connect() || rules.may_allow_requests(caller, port),
        };
        is_allowed
            && !self.worker.authz.is_awaiting_rules(rules)
            && !application.is_unfit(self.id.service, clock::now())
    }
}
